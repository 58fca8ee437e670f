//! The daemons take precedence over programs, which inherit none of it.

use super::is_root;
use super::stores::reboot;
use rustix::thread::CapabilitySet;
use ssi_tests::cluster;

fn read(pid: i32, file: &str) -> String {
    std::fs::read_to_string(format!("/proc/{pid}/{file}")).unwrap()
}

fn nice(pid: i32) -> i32 {
    rustix::process::getpriority_process(rustix::process::Pid::from_raw(pid)).unwrap()
}

fn field(pid: i32, name: &str) -> String {
    read(pid, "status").lines().find_map(|line| line.strip_prefix(name)).unwrap().trim().to_owned()
}

#[test]
fn the_daemons_have_priority_and_reserved_processors() {
    let allowed = rustix::thread::sched_getaffinity(None).unwrap();
    if !is_root() || allowed.count() < 2 {
        return println!("skipped: needs root and two processors");
    }
    let cluster = cluster!(3);
    let reserved = (0..).find(|cpu| allowed.is_set(*cpu)).unwrap();
    reboot(&cluster, &[2], &format!("sed -i '1i reserved_cpus = [{reserved}]' node2/node.toml"));
    let may = |capability| rustix::thread::capabilities(None).unwrap().effective.contains(capability);
    let [control, data, keeper] = ["ssid", "ssid-data", "ssi-keeper"].map(|name| cluster.process(2, name)[0]);
    for daemon in [control, data] {
        assert_eq!(field(daemon, "Cpus_allowed:"), field(keeper, "Cpus_allowed:"));
        assert!(!may(CapabilitySet::SYS_NICE) || nice(daemon) < nice(keeper).min(0));
        assert!(!may(CapabilitySet::IPC_LOCK) || field(daemon, "VmLck:") != "0 kB");
        assert!(
            !may(CapabilitySet::SYS_RESOURCE)
                || read(daemon, "oom_score_adj").trim().parse::<i32>().unwrap() <= -900
        );
    }
    let show = format!(
        "python3 -c \"import os; cpus = os.sched_getaffinity(0); \
         print({reserved} in cpus, len(cpus), int(open('/proc/self/oom_score_adj').read()) < 0)\""
    );
    let wanted = format!("False {} False", allowed.count() - 1);
    assert_eq!(cluster.ok(2, &show), wanted);
    assert_eq!(cluster.ok(1, &format!("onnode 2 {show}")), wanted);
    cluster.ok(1, &format!("cd /ssi; ln -s /run/ssi/bin/ssi qsub; cat > job <<'END'\n{show}\nEND\n./qsub -W block=true -l nodes=node2 -l place=excl -o out job"));
    assert_eq!(cluster.ok(1, "cat /ssi/out"), wanted);
    let nodes: serde_json::Value = serde_json::from_str(&cluster.ok(1, "ssi nodes --json")).unwrap();
    assert_eq!(nodes["nodes"][1]["cpus"].as_u64(), nodes["nodes"][0]["cpus"].as_u64().map(|cpus| cpus - 1));
}
