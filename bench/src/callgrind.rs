//! Counts the user-space instructions and allocations of a cycle with callgrind.
//!
//! Callgrind emulates every instruction, so the counts barely depend on the machine or its load.

use std::{
    ffi::OsString,
    fs,
    os::unix::{fs::PermissionsExt as _, process::CommandExt as _},
    path::{Path, PathBuf},
    process::Command,
};

use pawl_e2e::{
    server::redis::RedisServer,
    sidecar::{PROGRAM_ENV_VAR, SidecarProcess},
};
use tempfile::TempDir;

use crate::{Error, api_client::ApiClient, cases::redis_spec, peers::run_command};

/// The C library functions whose calls count as allocations.
const ALLOCATORS: [&str; 4] = ["malloc", "calloc", "realloc", "posix_memalign"];

/// The costs of one cycle.
#[derive(Clone, Copy, Default)]
pub(crate) struct CycleCost {
    pub(crate) instructions: f64,
    pub(crate) allocations: f64,
}

/// Collects profiles from a process that runs under callgrind.
pub(crate) struct Profiler<'a> {
    dir: &'a Path,
    pid: i32,
    /// The number of dumps so far, which callgrind appends to the file name.
    dumps: u32,
}

impl<'a> Profiler<'a> {
    /// Creates a profiler for a process that was started with [`valgrind_arguments`] for `dir`.
    pub(crate) const fn new(dir: &'a Path, pid: i32) -> Self {
        Self { dir, pid, dumps: 0 }
    }

    /// Runs `work`, which performs `cycles` cycles, and returns the cost per cycle. Copies the
    /// profile to `profile_path`, for use with `callgrind_annotate`.
    pub(crate) async fn count(
        &mut self,
        cycles: u32,
        profile_path: &Path,
        work: impl Future<Output = Result<(), Error>>,
    ) -> Result<CycleCost, Error> {
        // The first dump resets the counters.
        self.dump()?;
        work.await?;
        fs::copy(self.dump()?, profile_path)?;
        parse_profile(&fs::read_to_string(profile_path)?, cycles)
    }

    /// Dumps the costs since the previous dump, and returns the path of the file.
    fn dump(&mut self) -> Result<PathBuf, Error> {
        run_command(Command::new("callgrind_control").args(["-d", &self.pid.to_string()]))?;
        self.dumps += 1;
        Ok(self
            .dir
            .join(format!("callgrind.{}.{}", self.pid, self.dumps)))
    }
}

/// Returns the arguments that make valgrind write callgrind profiles to `dir`.
pub(crate) fn valgrind_arguments(dir: &Path) -> [String; 3] {
    let output = format!("--callgrind-out-file={}/callgrind.%p", dir.display());
    ["--tool=callgrind", "--compress-strings=no", &output].map(str::to_owned)
}

/// Measures the sidecar's cost per cycle, first with fresh keys and then with one repeated key. The
/// profiles are saved in `out`.
pub(crate) async fn profile_sidecar(
    redis: &RedisServer,
    cycles: u32,
    out: &Path,
) -> Result<[CycleCost; 2], Error> {
    let dir = TempDir::with_prefix("pawl-bench-")?;
    let environment = [(PROGRAM_ENV_VAR, write_wrapper_script(dir.path())?.into())];
    let sidecar =
        SidecarProcess::start_with_env(&environment, "sidecar", &redis_spec(redis.port())).await;
    let mut client = ApiClient::connect_to(&sidecar).await?;
    let mut profiler = Profiler::new(dir.path(), sidecar.pid());

    let mut costs = [CycleCost::default(); 2];
    let kinds = [
        ("fresh.callgrind", None),
        ("same.callgrind", Some("instructions")),
    ];
    for (cost, (file, key)) in costs.iter_mut().zip(kinds) {
        // Warm up before counting.
        client.run(cycles / 5, key).await?;
        *cost = profiler
            .count(cycles, &out.join(file), client.run(cycles, key))
            .await?;
    }

    Ok(costs)
}

/// Writes a script that runs this build's sidecar under callgrind through [`exec`], and returns its
/// path.
fn write_wrapper_script(dir: &Path) -> Result<PathBuf, Error> {
    let bench_exe = std::env::current_exe()?;
    let script = format!(
        "#!/bin/sh\nexec '{}' callgrind '{}' -- \"$@\"\n",
        bench_exe.display(),
        dir.display()
    );

    let path = dir.join("sidecar");
    fs::write(&path, script)?;
    fs::set_permissions(&path, fs::Permissions::from_mode(0o755))?;
    Ok(path)
}

/// Replaces this process with callgrind running a sidecar.
///
/// rustix gets the auxiliary vector from the kernel (`PR_GET_AUXV`) and reads the vDSO's address
/// from it. Valgrind has unmapped the vDSO, so the sidecar would crash. A seccomp filter makes the
/// call fail, as it does on older kernels, and rustix then falls back to the vector that valgrind
/// has prepared.
///
/// # Errors
/// Fails if the filter is rejected or valgrind is missing. On success it does not return.
pub fn exec(dir: &Path, flags: &[OsString]) -> Result<(), Error> {
    #[cfg(target_os = "linux")]
    refuse_get_auxv()?;

    let error = Command::new("valgrind")
        .args(valgrind_arguments(dir))
        .arg(pawl_e2e::programs::find("pawl-sidecar").ok_or("pawl-sidecar is not built")?)
        .args(flags)
        .exec();
    Err(format!("valgrind: {error}").into())
}

#[cfg(target_os = "linux")]
fn refuse_get_auxv() -> Result<(), Error> {
    use seccompiler::{
        BpfProgram, SeccompAction, SeccompCmpArgLen as ArgLen, SeccompCmpOp as Operator,
        SeccompCondition, SeccompFilter, SeccompRule, apply_filter,
    };

    const PR_GET_AUXV: u64 = 0x4155_5856;

    let is_get_auxv = SeccompCondition::new(0, ArgLen::Dword, Operator::Eq, PR_GET_AUXV)?;
    let rules = [(libc::SYS_prctl, vec![SeccompRule::new(vec![is_get_auxv])?])];
    let refuse = SeccompAction::Errno(libc::EINVAL.cast_unsigned());
    let architecture = std::env::consts::ARCH.try_into()?;
    let filter = SeccompFilter::new(rules.into(), SeccompAction::Allow, refuse, architecture)?;
    apply_filter(&BpfProgram::try_from(filter)?)?;
    Ok(())
}

/// Parses a callgrind profile. `totals: N` is the number of instructions, and `calls=N POSITION`
/// after `cfn=NAME` counts the calls to the function `NAME`.
fn parse_profile(profile: &str, cycles: u32) -> Result<CycleCost, Error> {
    let mut cost = CycleCost::default();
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
    use super::parse_profile;

    #[test]
    fn reads_instructions_and_allocations() {
        let profile = "events: Ir\nfn=a\n0 5\ncfn=malloc\ncalls=30 0\n0 900\ncfn=free\ncalls=99 0\n0 1\n\ntotals: 5000\n";
        let cost = parse_profile(profile, 10).unwrap();
        assert!((cost.instructions - 500.0).abs() < 1e-9);
        assert!((cost.allocations - 3.0).abs() < 1e-9);
        assert!(parse_profile("events: Ir\n", 10).is_err());
    }
}
