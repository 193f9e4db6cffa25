//! Lists and describes processes with `libproc`, which takes the place of Linux's `/proc`.
//!
//! Every function that takes a process id fails with `ESRCH` if that process is gone.

use std::{
    ffi::{c_int, c_void},
    io, mem,
    os::fd::RawFd,
    ptr,
};

use libc::pid_t;
use nix::errno::Errno;

/// From `sys/proc_info.h`.
const PROC_ALL_PIDS: u32 = 1;
const PROC_PPID_ONLY: u32 = 6;
const PROC_PIDFDSOCKETINFO: c_int = 3;
/// From `sys/proc_info_private.h`.
const PROC_PIDUNIQIDENTIFIERINFO: c_int = 17;
/// The argument with which `proc_pidinfo` also finds a process that has exited and not been reaped.
const INCLUDE_ZOMBIES: u64 = 1;

/// A type that the kernel can fill.
///
/// # Safety
/// The type must be valid for all bit patterns.
unsafe trait PlainData: Copy {
    fn zeroed() -> Self {
        // SAFETY: the trait's contract includes zeros.
        unsafe { mem::zeroed() }
    }
}

// SAFETY: this is an integer.
unsafe impl PlainData for pid_t {}
// SAFETY: all fields are integers.
unsafe impl PlainData for libc::proc_fdinfo {}
// SAFETY: all fields are integers, or arrays of them.
unsafe impl PlainData for libc::proc_bsdshortinfo {}
// SAFETY: all fields are integers, or arrays of them.
unsafe impl PlainData for UniqueIds {}
// SAFETY: all fields are integers, or arrays of them.
unsafe impl PlainData for SocketInfo {}

/// The ids of a process that increase with each new process, and are never reused.
///
/// This is `struct proc_uniqidentifierinfo`. The SDK omits its header, but the kernel's source
/// marks it as API and asserts its size.
#[derive(Clone, Copy, Debug)]
#[repr(C)]
pub struct UniqueIds {
    _executable_uuid: [u8; 16],
    /// The id of the process itself, which `exec` does not change.
    pub own: u64,
    /// The id of its parent at its last `fork` or `exec`. The parent's exit does not change it.
    pub parent: u64,
    _rest: [u64; 3],
}

/// `struct socket_fdinfo`, with room to spare for the part that depends on the protocol.
#[derive(Clone, Copy)]
#[repr(C)]
struct SocketInfo {
    /// `struct proc_fileinfo` and `struct vinfo_stat`.
    _file: [u8; 24 + size_of::<libc::vinfo_stat>()],
    /// `soi_so`.
    handle: u64,
    _rest: [u8; 2048],
}

const _: () = assert!(size_of::<UniqueIds>() == 56 && mem::offset_of!(SocketInfo, handle) == 160);

/// The state of a process at some point.
#[derive(Clone, Debug)]
pub struct ProcessStatus {
    /// The start of its program's name.
    pub name: String,
    /// Its current parent, which is 1 for an orphan.
    pub parent: pid_t,
    /// Its process group.
    pub group: pid_t,
    /// Whether it has exited, and has not been reaped.
    pub is_zombie: bool,
}

/// Lists the processes of all users at one instant, including zombies.
///
/// # Errors
/// Fails if a sandbox forbids it.
pub fn list_all() -> io::Result<Vec<pid_t>> {
    list_pids(PROC_ALL_PIDS, 0)
}

/// Lists the children of this process, including zombies.
///
/// # Errors
/// Fails if a sandbox forbids it.
pub fn list_children() -> io::Result<Vec<pid_t>> {
    list_pids(PROC_PPID_ONLY, std::process::id())
}

/// Returns the unique ids of a process of any user.
///
/// # Errors
/// Fails if the process is gone, or if a sandbox hides it.
pub fn unique_ids(pid: pid_t) -> io::Result<UniqueIds> {
    read_info(pid, PROC_PIDUNIQIDENTIFIERINFO)
}

/// Returns the status of a process of any user.
///
/// # Errors
/// Fails if the process is gone, or if a sandbox hides it.
pub fn status(pid: pid_t) -> io::Result<ProcessStatus> {
    let info: libc::proc_bsdshortinfo = read_info(pid, libc::PROC_PIDT_SHORTBSDINFO)?;
    let name = info.pbsi_comm.map(i8::cast_unsigned);
    let name = name.split(|byte| *byte == 0).next().unwrap_or_default();

    Ok(ProcessStatus {
        name: String::from_utf8_lossy(name).into_owned(),
        parent: info.pbsi_ppid.cast_signed(),
        group: info.pbsi_pgid.cast_signed(),
        is_zombie: info.pbsi_status == libc::SZOMB,
    })
}

/// Lists the file descriptors of a process that are sockets.
///
/// # Errors
/// Fails if the process has exited, or with `EPERM` if it belongs to another user.
pub fn list_sockets(pid: pid_t) -> io::Result<Vec<RawFd>> {
    let files: Vec<libc::proc_fdinfo> = read_list(|buffer, size| {
        // SAFETY: the kernel writes at most `size` bytes, and `read_list` provides them.
        unsafe { libc::proc_pidinfo(pid, libc::PROC_PIDLISTFDS, 0, buffer, size) }
    })?;

    let sockets = files
        .iter()
        .filter(|file| file.proc_fdtype.cast_signed() == libc::PROX_FDTYPE_SOCKET);
    Ok(sockets.map(|file| file.proc_fd).collect())
}

/// Returns a number that identifies an open socket. It is the same in all processes that share it.
///
/// # Errors
/// Fails as [`list_sockets`] does, or if `fd` is not a socket.
pub fn socket_handle(pid: pid_t, fd: RawFd) -> io::Result<u64> {
    let mut info = [SocketInfo::zeroed()];
    fill(&mut info, |buffer, size| {
        // SAFETY: the kernel writes at most `size` bytes, and `fill` provides them.
        unsafe { libc::proc_pidfdinfo(pid, fd, PROC_PIDFDSOCKETINFO, buffer, size) }
    })?;
    Ok(info[0].handle)
}

fn list_pids(filter: u32, argument: u32) -> io::Result<Vec<pid_t>> {
    read_list(|buffer, size| {
        // SAFETY: the kernel writes at most `size` bytes, and `read_list` provides them.
        unsafe { libc::proc_listpids(filter, argument, buffer, size) }
    })
}

fn read_info<T: PlainData>(pid: pid_t, flavor: c_int) -> io::Result<T> {
    let mut info = [T::zeroed()];
    fill(&mut info, |buffer, size| {
        // SAFETY: the kernel writes at most `size` bytes, and `fill` provides them.
        unsafe { libc::proc_pidinfo(pid, flavor, INCLUDE_ZOMBIES, buffer, size) }
    })?;
    Ok(info[0])
}

/// Reads a list of unknown length. `call` gets a buffer and its size in bytes.
fn read_list<T: PlainData>(call: impl Fn(*mut c_void, c_int) -> c_int) -> io::Result<Vec<T>> {
    // Without a buffer, the call returns an estimate that leaves room for new entries.
    let mut capacity = check(|| call(ptr::null_mut(), 0))? / size_of::<T>() + 1;

    loop {
        let mut list = vec![T::zeroed(); capacity];
        let length = fill(&mut list, &call)? / size_of::<T>();

        // The kernel cuts off a list without saying so.
        if length < capacity {
            list.truncate(length);
            return Ok(list);
        }
        capacity *= 2;
    }
}

/// Passes `buffer` and its size in bytes to `call`. Returns how many bytes were written.
fn fill<T: PlainData>(
    buffer: &mut [T],
    call: impl FnOnce(*mut c_void, c_int) -> c_int,
) -> io::Result<usize> {
    let size = c_int::try_from(size_of_val(buffer)).map_err(io::Error::other)?;
    check(|| call(buffer.as_mut_ptr().cast(), size))
}

/// `libproc` returns 0 both for an error and for an empty list, so only `errno` tells them apart.
fn check(call: impl FnOnce() -> c_int) -> io::Result<usize> {
    Errno::clear();
    match usize::try_from(call()) {
        Ok(length) if length > 0 || Errno::last_raw() == 0 => Ok(length),
        _ => Err(io::Error::last_os_error()),
    }
}

#[cfg(test)]
mod tests {
    use std::{
        os::{
            fd::{AsRawFd, OwnedFd},
            unix::net::UnixStream,
        },
        process::Command,
    };

    use super::*;

    #[test]
    fn a_child_is_described_until_it_is_reaped() -> io::Result<()> {
        let own_pid = std::process::id().cast_signed();
        let (ours, theirs) = UnixStream::pair()?;
        let shared = socket_handle(own_pid, theirs.as_raw_fd())?;
        let mut child = Command::new("cat").stdin(OwnedFd::from(theirs)).spawn()?;
        let pid = child.id().cast_signed();

        assert!(list_all()?.contains(&pid) && list_children()?.contains(&pid));
        let (own, ids) = (unique_ids(own_pid)?, unique_ids(pid)?);
        assert!(ids.parent == own.own && ids.own > own.own);
        let running = status(pid)?;
        assert_eq!((running.name.as_str(), running.parent), ("cat", own_pid));
        assert!(!running.is_zombie);

        assert!(list_sockets(pid)?.contains(&0));
        assert_eq!(socket_handle(pid, 0)?, shared);
        assert_ne!(socket_handle(own_pid, ours.as_raw_fd())?, shared);

        drop(ours);
        child.wait()?;
        let error = unique_ids(pid).err().and_then(|error| error.raw_os_error());
        assert_eq!(error, Some(libc::ESRCH));
        Ok(())
    }
}
