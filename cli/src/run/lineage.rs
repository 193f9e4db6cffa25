//! Finds the descendants of a process on a system that does not let it adopt orphans.
//!
//! A process is a descendant if its parent is one that an earlier scan or this scan has seen, or if
//! it has inherited the socket of the lease. So a process escapes only if it lacks that socket, and
//! its link to a known parent is broken between two scans.
//!
//! This module makes no system calls, so that its tests run on every system.

use std::{
    collections::{HashMap, HashSet},
    io,
};

use rustix::process::Pid;

/// How often one scan lists the processes, if new ones keep appearing.
const MAX_LISTINGS: usize = 16;

/// An id that increases with each new process, and is never reused.
pub(super) type UniqueId = u64;

/// A process, and its link to its parent.
#[derive(Clone, Copy)]
pub(super) struct ProcessIdentity {
    pub(super) pid: Pid,
    pub(super) id: UniqueId,
    /// This may name a parent that has exited.
    pub(super) parent_id: UniqueId,
}

/// The processes of the machine.
pub(super) trait ProcessTable {
    /// Lists all processes at one instant.
    fn list(&self) -> io::Result<Vec<Pid>>;

    /// Returns `None` if the process is gone or hidden.
    fn identify(&self, pid: Pid) -> Option<ProcessIdentity>;

    /// Returns whether a process has inherited the socket of the lease, if that can be determined.
    fn has_inherited_lease(&self, process: ProcessIdentity) -> Option<bool>;
}

/// What earlier scans have found out about the processes that are younger than the root.
pub(super) struct Lineage {
    root: UniqueId,
    descendants: HashMap<UniqueId, Pid>,
    /// The processes that lack the socket. Checking for it is slow, and they cannot get it later.
    without_lease: HashMap<UniqueId, Pid>,
}

impl Lineage {
    pub(super) fn new(root: UniqueId) -> Self {
        Self {
            root,
            descendants: HashMap::new(),
            without_lease: HashMap::new(),
        }
    }

    /// Calls `visit` for each descendant, parents before their children. The processes in `spared`
    /// and their descendants are left out.
    ///
    /// The scan ends with a listing that shows no new process. Every process in that listing was
    /// therefore examined while it existed, and none can hide by forking and exiting. Fails if
    /// there is no such listing.
    pub(super) fn scan(
        &mut self,
        table: &impl ProcessTable,
        spared: &[Pid],
        mut visit: impl FnMut(ProcessIdentity),
    ) -> io::Result<()> {
        self.descendants.retain(|_, pid| !spared.contains(pid));
        let mut listed: HashSet<Pid> = spared.iter().copied().collect();

        for _ in 0..MAX_LISTINGS {
            let mut new_pids = table.list()?;
            new_pids.retain(|pid| listed.insert(*pid));
            if new_pids.is_empty() {
                // The children of a process that is gone have all been seen by now.
                self.descendants.retain(|_, pid| listed.contains(pid));
                self.without_lease.retain(|_, pid| listed.contains(pid));
                return Ok(());
            }

            let identities = new_pids.into_iter().filter_map(|pid| table.identify(pid));
            let mut younger: Vec<_> = identities.filter(|it| it.id > self.root).collect();
            younger.sort_unstable_by_key(|process| process.id);

            for process in younger {
                if self.is_descendant(table, process) {
                    self.descendants.insert(process.id, process.pid);
                    visit(process);
                }
            }
        }

        Err(io::Error::other(
            "the process list kept changing during the scan",
        ))
    }

    fn is_descendant(&mut self, table: &impl ProcessTable, process: ProcessIdentity) -> bool {
        let is_known = |id| id == self.root || self.descendants.contains_key(&id);
        if is_known(process.id) || is_known(process.parent_id) {
            return true;
        } else if self.without_lease.contains_key(&process.id) {
            return false;
        }

        let has_lease = table.has_inherited_lease(process);
        if has_lease == Some(false) {
            self.without_lease.insert(process.id, process.pid);
        }
        has_lease == Some(true)
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;

    const INIT: UniqueId = 1;
    const ROOT: UniqueId = 10;

    /// A process's pid, its unique id, that of its parent, and whether it has the lease.
    type Row = (i32, UniqueId, UniqueId, bool);

    /// A table that moves on to its next state right after each listing, until the last one.
    struct ScriptedTable(RefCell<Vec<Vec<Row>>>);

    impl ScriptedTable {
        fn row(&self, pid: Pid) -> Option<Row> {
            let states = self.0.borrow();
            states[0]
                .iter()
                .copied()
                .find(|row| row.0 == pid.as_raw_pid())
        }
    }

    impl ProcessTable for ScriptedTable {
        fn list(&self) -> io::Result<Vec<Pid>> {
            let mut states = self.0.borrow_mut();
            let pids = states[0].iter().filter_map(|row| Pid::from_raw(row.0));
            let pids = pids.collect();
            if states.len() > 1 {
                states.remove(0);
            }
            Ok(pids)
        }

        fn identify(&self, pid: Pid) -> Option<ProcessIdentity> {
            let (_, id, parent_id, _) = self.row(pid)?;
            Some(ProcessIdentity { pid, id, parent_id })
        }

        fn has_inherited_lease(&self, process: ProcessIdentity) -> Option<bool> {
            Some(self.row(process.pid)?.3)
        }
    }

    /// Returns the unique ids of the descendants, or `None` if the scan fails.
    fn scan(lineage: &mut Lineage, spared: &[Pid], states: &[&[Row]]) -> Option<Vec<UniqueId>> {
        let states: Vec<_> = states.iter().map(|rows| rows.to_vec()).collect();
        let table = ScriptedTable(states.into());
        let mut found = Vec::new();
        let result = lineage.scan(&table, spared, |process| found.push(process.id));
        result.ok().map(|()| found)
    }

    #[test]
    fn an_orphan_is_found_through_its_dead_parent_and_then_remembered() {
        let lineage = &mut Lineage::new(ROOT);
        let family = [(3, 12, 11, false), (4, 11, ROOT, false), (5, 13, 2, false)];
        assert_eq!(scan(lineage, &[], &[&family]), Some(vec![11, 12]));

        // Both have exited, and a stranger has reused a pid.
        let orphan = [(6, 14, 12, false), (4, 15, 2, false)];
        assert_eq!(scan(lineage, &[], &[&orphan]), Some(vec![14]));

        // The orphan has called `exec`.
        assert_eq!(
            scan(lineage, &[], &[&[(6, 14, INIT, false)]]),
            Some(vec![14])
        );
        assert_eq!(lineage.descendants.len(), 1);
    }

    #[test]
    fn an_unseen_daemon_is_found_by_the_lease_but_an_older_holder_is_not() {
        let rows = [(3, 9, 2, true), (4, 20, INIT, true), (5, 21, 20, false)];
        let found = scan(&mut Lineage::new(ROOT), &[], &[&rows]);
        assert_eq!(found, Some(vec![20, 21]));
    }

    #[test]
    fn a_spared_child_and_its_children_are_left_out_even_if_it_was_seen() {
        let lineage = &mut Lineage::new(ROOT);
        assert_eq!(
            scan(lineage, &[], &[&[(3, 11, ROOT, false)]]),
            Some(vec![11])
        );

        let spared = [Pid::from_raw(3).unwrap()];
        let rows = [(3, 11, ROOT, false), (4, 12, 11, false)];
        assert_eq!(scan(lineage, &spared, &[&rows]), Some(vec![]));
    }

    #[test]
    fn a_process_that_keeps_forking_and_exiting_never_makes_a_scan_seem_empty() {
        let chain: Vec<[Row; 1]> = (20..60_u8)
            .map(|id| [(id.into(), id.into(), INIT, true)])
            .collect();
        let states: Vec<&[Row]> = chain.iter().map(|rows| &rows[..]).collect();

        let lineage = &mut Lineage::new(ROOT);
        assert_eq!(scan(lineage, &[], &states[..4]), Some(vec![23]));
        assert_eq!(scan(lineage, &[], &states), None);
    }
}
