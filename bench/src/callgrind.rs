//! The instructions and allocations of a cycle in user space, counted by callgrind.
//!
//! Callgrind executes each instruction of the program, so the count hardly depends on the machine and its load.

use std::{
    ffi::OsString,
    fs,
    os::unix::{fs::PermissionsExt as _, process::CommandExt as _},
    path::{Path, PathBuf},
    process::Command,
};

use pawl_e2e::{
    server::redis::RedisServer,
    sidecar::{PROGRAM, Sidecar},
};
use seccompiler::{
    BpfProgram, SeccompAction, SeccompCmpArgLen as ArgLen, SeccompCmpOp as Operator,
    SeccompCondition, SeccompFilter, SeccompRule, apply_filter,
};
use tempfile::TempDir;

use crate::{Error, caller::Caller, cases::redis_spec, cycles::Cycles, peers::run};

/// The functions of the C library that the program allocates with.
const ALLOCATORS: [&str; 4] = ["malloc", "calloc", "realloc", "posix_memalign"];

/// The costs of one cycle.
#[derive(Clone, Copy, Default)]
pub(crate) struct Cost {
    pub(crate) instructions: f64,
    pub(crate) allocations: f64,
}

/// A process that runs in callgrind.
pub(crate) struct Profiler<'a> {
    folder: &'a Path,
    pid: i32,
    dumps: u32,
}

impl<'a> Profiler<'a> {
    /// For a process that was started with the [`arguments`] of this folder.
    pub(crate) const fn new(folder: &'a Path, pid: i32) -> Self {
        Self {
            folder,
            pid,
            dumps: 0,
        }
    }

    /// The costs of each of the `cycles` in `work`. Copies the profile to `keep`, for `callgrind_annotate`.
    pub(crate) async fn count(
        &mut self,
        cycles: u32,
        keep: &Path,
        work: impl Future<Output = Result<(), Error>>,
    ) -> Result<Cost, Error> {
        self.dump()?;
        work.await?;
        fs::copy(self.dump()?, keep)?;
        parse(&fs::read_to_string(keep)?, cycles)
    }

    /// Returns the file with the costs since the dump before.
    fn dump(&mut self) -> Result<PathBuf, Error> {
        run(Command::new("callgrind_control").args(["-d", &self.pid.to_string()]))?;
        self.dumps += 1;
        Ok(self
            .folder
            .join(format!("callgrind.{}.{}", self.pid, self.dumps)))
    }
}

/// The arguments of valgrind, for profiles in `folder`.
pub(crate) fn arguments(folder: &Path) -> [String; 3] {
    let output = format!("--callgrind-out-file={}/callgrind.%p", folder.display());
    ["--tool=callgrind", "--compress-strings=no", &output].map(str::to_owned)
}

/// The sidecar's costs of a cycle with a fresh key, and with the same key. The profiles are kept in `out`.
pub(crate) async fn of_sidecar(
    redis: &RedisServer,
    cycles: u32,
    out: &Path,
) -> Result<[Cost; 2], Error> {
    let folder = TempDir::with_prefix("pawl-bench-")?;
    let environment = [(PROGRAM, wrapper(folder.path())?.into())];
    let sidecar = Sidecar::start_in(&environment, "sidecar", &redis_spec(redis.port())).await;
    let mut caller = Caller::of(&sidecar).await?;
    let mut profiler = Profiler::new(folder.path(), sidecar.id());
    let mut costs = [Cost::default(); 2];
    let kinds = [
        ("fresh.callgrind", None),
        ("same.callgrind", Some("instructions")),
    ];
    for (cost, (file, key)) in costs.iter_mut().zip(kinds) {
        caller.run(cycles / 5, key).await?;
        *cost = profiler
            .count(cycles, &out.join(file), caller.run(cycles, key))
            .await?;
    }
    Ok(costs)
}

/// A program that runs the sidecar of this build in callgrind, by [`exec`].
fn wrapper(folder: &Path) -> Result<PathBuf, Error> {
    let this = std::env::current_exe()?;
    let script = format!(
        "#!/bin/sh\nexec '{}' callgrind '{}' -- \"$@\"\n",
        this.display(),
        folder.display()
    );
    let path = folder.join("sidecar");
    fs::write(&path, script)?;
    fs::set_permissions(&path, fs::Permissions::from_mode(0o755))?;
    Ok(path)
}

/// Replaces this process by callgrind with a sidecar in it.
///
/// rustix asks the kernel for the auxiliary vector (`PR_GET_AUXV`), and finds the address of the vDSO there. Valgrind has
/// removed it, and the program would crash. A filter makes the call fail, as on older kernels, and rustix reads the
/// vector that valgrind has prepared.
///
/// # Errors
/// If the filter is refused or valgrind is missing. Does not return otherwise.
pub fn exec(folder: &Path, flags: &[OsString]) -> Result<(), Error> {
    const PR_GET_AUXV: u64 = 0x4155_5856;
    let first = SeccompCondition::new(0, ArgLen::Dword, Operator::Eq, PR_GET_AUXV)?;
    let rules = [(libc::SYS_prctl, vec![SeccompRule::new(vec![first])?])];
    let refuse = SeccompAction::Errno(libc::EINVAL.cast_unsigned());
    let architecture = std::env::consts::ARCH.try_into()?;
    let filter = SeccompFilter::new(rules.into(), SeccompAction::Allow, refuse, architecture)?;
    apply_filter(&BpfProgram::try_from(filter)?)?;
    let error = Command::new("valgrind")
        .args(arguments(folder))
        .arg(std::env::current_exe()?.with_file_name("pawl-sidecar"))
        .args(flags)
        .exec();
    Err(format!("valgrind: {error}").into())
}

/// Reads the format of `callgrind_annotate`: `totals: N`, and `calls=N POSITION` after `cfn=NAME`.
fn parse(profile: &str, cycles: u32) -> Result<Cost, Error> {
    let mut cost = Cost::default();
    let mut is_allocator = false;
    for line in profile.lines() {
        if let Some(total) = line.strip_prefix("totals: ") {
            cost.instructions = total.trim().parse()?;
        } else if let Some(name) = line.strip_prefix("cfn=") {
            is_allocator = ALLOCATORS.contains(&name);
        } else if let Some(calls) = line.strip_prefix("calls=").filter(|_| is_allocator) {
            let calls = calls.split(' ').next().unwrap_or_default();
            cost.allocations += calls.parse::<f64>()?;
        }
    }
    if cost.instructions == 0.0 {
        return Err("the profile of callgrind has no instructions".into());
    }
    cost.instructions /= f64::from(cycles);
    cost.allocations /= f64::from(cycles);
    Ok(cost)
}

#[cfg(test)]
mod tests {
    use super::parse;

    #[test]
    fn reads_instructions_and_allocations() {
        let profile = "events: Ir\nfn=a\n0 5\ncfn=malloc\ncalls=30 0\n0 900\ncfn=free\ncalls=99 0\n0 1\n\ntotals: 5000\n";
        let cost = parse(profile, 10).unwrap();
        assert!((cost.instructions - 500.0).abs() < 1e-9);
        assert!((cost.allocations - 3.0).abs() < 1e-9);
        assert!(parse("events: Ir\n", 10).is_err());
    }
}
