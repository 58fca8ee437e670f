//! Checks of the local machine.

use super::Finding;
use crate::config::{NodeConfig, Provider, Security, default_memory};
use crate::local::permission;
use rustix::process::{Resource, geteuid, getrlimit};
use std::net::{IpAddr, UdpSocket};
use std::path::Path;

fn read(path: impl AsRef<Path>) -> Option<String> {
    std::fs::read_to_string(path).ok().map(|text| text.trim().to_owned())
}

/// The checks that must pass for a node to start.
pub fn essentials() -> Vec<Finding> {
    vec![running_kernel(), namespaces(), fuse()]
}

/// All checks that need no running node, for a node that the caller would run.
pub fn all(config: Option<&NodeConfig>) -> Vec<Finding> {
    let mut findings = essentials();
    findings.extend([cgroups(), job_containment()]);
    findings.extend(devices(config));
    findings.push(memlock("this shell", Ok(getrlimit(Resource::Memlock).maximum), memlock_needed()));
    findings
}

/// As [`all`], for a node that runs as the user `owner`, who is not the caller. The checks that try out the caller's
/// own rights and limits are left out, because they say nothing about that node.
pub(crate) fn of_other_user(config: Option<&NodeConfig>, owner: u32) -> Vec<Finding> {
    let owner = if owner == 0 { "root".to_owned() } else { format!("user {owner}") };
    let skipped = format!(
        "namespaces, fuse, cgroups, jobs and memlock are checked only for {owner}, who runs the node"
    );
    [vec![running_kernel(), Finding::ok("rights", skipped)], devices(config)].concat()
}

fn running_kernel() -> Finding {
    let release = rustix::system::uname().release().to_string_lossy().into_owned();
    kernel(&release, &|path| read(path), pm::sys::seccomp::has_killable_wait())
}

fn devices(config: Option<&NodeConfig>) -> Vec<Finding> {
    let mut findings = Vec::from_iter(config.filter(|config| config.gpus.is_some()).map(gpus));
    let is_active = |device: &str| {
        let ports = std::fs::read_dir(format!("/sys/class/infiniband/{device}/ports"));
        let mut states =
            ports.into_iter().flatten().flatten().filter_map(|port| read(port.path().join("state")));
        states.any(|state| state.ends_with("ACTIVE"))
    };
    findings.push(rdma(&fabric::rdma_devices(), &is_active, config.and_then(rdma_switch)));
    findings
}

fn kernel(release: &str, read: &dyn Fn(&str) -> Option<String>, has_killable_wait: bool) -> Finding {
    let remedy = "run Linux 5.19 or newer, as distributions build it";
    let actions = read("/proc/sys/kernel/seccomp/actions_avail").unwrap_or_default();
    if !actions.contains("user_notif") {
        Finding::failed("kernel", format!("Linux {release} lacks seccomp user notification"), remedy)
    } else if read("/proc/sys/kernel/ns_last_pid").is_none() {
        Finding::failed("kernel", format!("Linux {release} lacks CONFIG_CHECKPOINT_RESTORE"), remedy)
    } else if !has_killable_wait {
        let detail = format!(
            "Linux {release} lacks SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV, so System V IPC across nodes and real-time \
             signals to other nodes fail with ENOSYS"
        );
        Finding::warning("kernel", detail, format!("if you need them, {remedy}"))
    } else {
        Finding::ok("kernel", format!("Linux {release}"))
    }
}

fn namespaces() -> Finding {
    match permission::try_namespaces() {
        Ok(()) => Finding::ok("namespaces", "can be created"),
        Err((error, remedy)) => {
            Finding::failed("namespaces", format!("cannot create namespaces: {error}"), remedy)
        }
    }
}

fn fuse() -> Finding {
    match permission::try_fuse() {
        Ok(()) => Finding::ok("fuse", "/dev/fuse can be opened"),
        Err((error, remedy)) => Finding::failed("fuse", format!("cannot open /dev/fuse: {error}"), remedy),
    }
}

fn cgroups() -> Finding {
    let tree = pm::cgroup::CgroupTree::of(Path::new("doctor"));
    let is_writable = |group: &Path| {
        let top = group.ancestors().find(|above| above.exists());
        top.is_some_and(|top| rustix::fs::access(top, rustix::fs::Access::WRITE_OK).is_ok())
    };
    let controllers = pm::cgroup::CONTROLLERS.map(|name| (name, tree.users(name).ok()));
    let groups = controllers.into_iter().chain([("freezer", tree.freezable())]);
    let missing: Vec<&str> = groups
        .filter(|(_, group)| !group.as_deref().is_some_and(is_writable))
        .map(|(name, _)| name)
        .collect();
    if missing.is_empty() {
        return Finding::ok("cgroups", "memory, cpu, pids and the freezer are available");
    }
    let remedy = match geteuid().is_root() {
        true => "for resource limits, mount cgroup2 writable at /sys/fs/cgroup and enable these controllers",
        false => "for resource limits, run the node as root",
    };
    Finding::warning("cgroups", format!("not available: {}", missing.join(", ")), remedy)
}

/// Creates the cgroups of a job that does not exist, to see which of them work.
fn job_containment() -> Finding {
    use pm::cgroup::{CgroupTree, Containment, DeviceNumber, JobCgroup, JobLimits};
    let remedy = "run the node as root outside a user namespace, with /sys/fs/cgroup writable and these controllers enabled";
    if !batch::can_mark_jobs() {
        return Finding::warning(
            "jobs",
            "batch jobs are not held to their cores, memory and GPUs, nor measured",
            remedy,
        );
    }
    let name = std::path::PathBuf::from(format!("doctor-{}", std::process::id()));
    let allowed = rustix::thread::sched_getaffinity(None).ok();
    let cpu = allowed.and_then(|cpus| (0..rustix::thread::CpuSet::MAX_CPU).find(|cpu| cpus.is_set(*cpu)));
    let limits = JobLimits {
        cpus: vec![cpu.unwrap_or(0) as u32],
        memory: 1 << 30,
        denied: vec![DeviceNumber { major: 60, minor: 0 }],
    };
    let Containment { cores, memory, devices, time } =
        JobCgroup::new(&CgroupTree::of(&name), 0, pm::batch_job::JobMark(0)).create(&limits);
    pm::cgroup::sweep(&name);
    let parts = [
        ("cores (cpuset)", cores),
        ("memory", memory),
        ("GPUs (devices)", devices),
        ("processor time", time),
    ];
    let missing: Vec<String> =
        parts.into_iter().filter_map(|(part, made)| Some(format!("{part}: {}", made.err()?))).collect();
    if missing.is_empty() {
        return Finding::ok("jobs", "batch jobs are held to their cores, memory and GPUs");
    }
    Finding::warning(
        "jobs",
        format!("cgroups cannot limit or measure a batch job's {}", missing.join(", ")),
        remedy,
    )
}

fn gpus(config: &NodeConfig) -> Finding {
    let remedy = "load the driver and create its device files (nvidia-persistenced does)";
    match config.find_gpus() {
        (_, problems) if !problems.is_empty() => Finding::warning("gpus", problems.join("; "), remedy),
        (gpus, _) if gpus.is_empty() => Finding::warning("gpus", "none was found", remedy),
        (gpus, _) => Finding::ok("gpus", format!("{} found", gpus.len())),
    }
}

/// The setting that would let this node use RDMA, if node.toml keeps it from doing so.
fn rdma_switch(config: &NodeConfig) -> Option<&'static str> {
    if !config.providers.contains(&Provider::Verbs) {
        Some("add \"verbs\" to providers")
    } else if config.security == Security::Encrypted && !config.encrypted_rdma {
        Some("set encrypted_rdma = true")
    } else {
        None
    }
}

fn rdma(devices: &[String], is_active: &dyn Fn(&str) -> bool, switch: Option<&str>) -> Finding {
    let names = devices.join(", ");
    if devices.is_empty() {
        Finding::ok("rdma", "no device; nodes use TCP")
    } else if !devices.iter().any(|device| is_active(device)) {
        let remedy = "check the cable and, on InfiniBand, the subnet manager (`rdma link`)";
        Finding::warning("rdma", format!("no port of {names} is active"), remedy)
    } else if let Some(switch) = switch {
        let remedy = format!("{switch} in node.toml on every node, reload them, and run `ssi fabric test`");
        Finding::warning(
            "rdma",
            format!("RDMA ({names}) is unused, because node.toml does not allow it"),
            remedy,
        )
    } else {
        Finding::ok("rdma", names)
    }
}

/// The bytes that RDMA may have to lock on this machine. An MPI library may pin all the memory that it sends from.
pub(crate) fn memlock_needed() -> u64 {
    if fabric::rdma_devices().is_empty() { 0 } else { default_memory() << 20 }
}

/// Judges the limit of `holder`. Root's daemons are exempt from it, but users' ranks are not.
pub(crate) fn memlock(holder: &str, limit: std::io::Result<Option<u64>>, needed: u64) -> Finding {
    let Ok(limit) = limit else {
        let detail = format!("unknown for {holder}: ssid did not answer, or is of an older release");
        let remedy = "try again, or run `ulimit -l` in a job";
        return if needed > 0 {
            Finding::warning("memlock", detail, remedy)
        } else {
            Finding::ok("memlock", detail)
        };
    };
    let detail = format!("{} for {holder}", limit.map_or("unlimited".into(), crate::units::format_bytes));
    if limit.is_some_and(|bytes| bytes < needed) {
        let remedy =
            "start the node with `ulimit -l unlimited` or LimitMEMLOCK=infinity; a reload is not enough";
        return Finding::warning("memlock", format!("only {detail}, so RDMA can fail"), remedy);
    }
    Finding::ok("memlock", detail)
}

/// Whether other machines can reach this one at `address`.
pub fn address(address: IpAddr) -> Finding {
    let remedy = "use an address of this machine that the other nodes can reach (`ip address` lists them)";
    if !is_unicast(address) {
        return Finding::failed("address", format!("{address} is not the address of one machine"), remedy);
    }
    match UdpSocket::bind((address, 0)) {
        Ok(_) => Finding::ok("address", address.to_string()),
        Err(_) => {
            Finding::failed("address", format!("this machine does not have the address {address}"), remedy)
        }
    }
}

/// False for 0.0.0.0 and the like, on which a daemon can listen but to which no peer can connect.
pub fn is_unicast(address: IpAddr) -> bool {
    !address.is_unspecified() && !address.is_multicast() && address != std::net::Ipv4Addr::BROADCAST
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::setup::doctor::CheckStatus;

    #[test]
    fn a_kernel_is_judged_by_its_features_alone() {
        let full = |_: &str| Some("kill_process user_notif allow".to_owned());
        assert_eq!(kernel("5.14.0-with-backports", &full, true).status, CheckStatus::Ok);
        assert_eq!(kernel("5.14.0-427.el9", &full, false).status, CheckStatus::Warning);
        assert!(kernel("4.18.0", &|_| Some("allow".into()), false).detail.contains("user notification"));
        let without = |path: &str| full(path).filter(|_| !path.ends_with("ns_last_pid"));
        assert!(kernel("6.8.0", &without, true).detail.contains("CHECKPOINT_RESTORE"));
    }

    #[test]
    fn rdma_needs_an_active_port_its_setting_and_locked_memory() {
        let devices = ["mlx5_0".to_owned()];
        assert!(rdma(&devices, &|_| false, None).line().contains("subnet manager"));
        let line = |more: &str| {
            let text = format!("cluster = 'c'\nid = 1\nname = 'n'\naddress = '10.0.0.1'\n{more}");
            rdma(&devices, &|_| true, rdma_switch(&toml::from_str(&text).unwrap())).line()
        };
        assert!(line("").contains("encrypted_rdma = true") && line("providers = ['tcp']").contains("verbs"));
        assert_eq!([line("encrypted_rdma = true"), line("security = 'authenticated'")], ["mlx5_0"; 2]);
    }

    #[test]
    fn a_low_or_unknown_memlock_limit_is_a_warning_only_with_rdma() {
        let limits =
            [(Some(2 << 30), 4 << 30), (Some(8 << 20), 0), (Some(4 << 30), 4 << 30), (None, 4 << 30)];
        let warns = limits.map(|(limit, needed)| memlock("it", Ok(limit), needed).remedy.is_some());
        assert_eq!(warns, [true, false, false, false]);
        let unknown = [1, 0].map(|needed| memlock("it", Err(std::io::ErrorKind::WouldBlock.into()), needed));
        assert!(unknown.iter().all(|finding| finding.detail.starts_with("unknown for it")));
        assert_eq!(unknown.map(|finding| finding.status), [CheckStatus::Warning, CheckStatus::Ok]);
    }
}
