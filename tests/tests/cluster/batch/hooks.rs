//! The operator's prologue and epilogue.

use super::{assert_contains, output_of, read, show, submit, wait_for};
use crate::launch::{TIMEOUT, fails, file};
use ssi_tests::{cluster, wait_until};

#[test]
fn hooks_run_on_every_node_and_a_failure_drains_it() {
    let cluster = cluster!(3);
    let directory = cluster.dir.display();
    let [prologue, epilogue] = ["prologue", "epilogue"].map(|name| {
        let text = format!(
            "#!/bin/sh\ncd {directory}\necho {name} $PBS_JOBID $SSI_JOB_ACCOUNT >> $SSI_NODE_NAME.hooks\n\
             if [ -e {name}.$SSI_NODE_NAME.fails ]; then echo no scratch disk; exit 4; fi"
        );
        file(&cluster, name, &text)
    });
    fails(&cluster, &format!("ssi job config --prologue {directory}/absent"), 1, &["absent", "No such file"]);
    cluster.ok(1, &format!("ssi job config --prologue {prologue} --epilogue {epilogue}"));
    let before = output_of(&cluster, "-A a -l nodes=2", &format!("cat {directory}/node?.hooks"));
    assert_eq!(before, "prologue 1.ssi a\nprologue 1.ssi a");
    assert_eq!(read(&cluster, "node2.hooks"), "prologue 1.ssi a\nepilogue 1.ssi a\n");
    assert_eq!(read(&cluster, "node3.hooks"), "");

    file(&cluster, "prologue.node2.fails", "");
    assert_eq!(output_of(&cluster, "-l nodes=2", "xargs < $PBS_NODEFILE"), "node1 node3");
    file(&cluster, "epilogue.node3.fails", "");
    let id = submit(&cluster, "-l nodes=node3", "true");
    wait_for(&cluster, &id, "completed");
    assert_eq!(show(&cluster, &id)["exit_code"], 0);
    wait_until("two nodes are drained", TIMEOUT, || {
        cluster.ok(1, "ssi pbs pbsnodes -l").lines().count() == 2
    });
    assert_contains(&cluster.ok(1, "ssi usage --jobs"), &[" prologue "]);
    assert_contains(
        &cluster.ok(1, "ssi nodes"),
        &["node2 is drained because the prologue", "no scratch disk"],
    );
    assert_contains(&cluster.ok(1, "ssi pbs pbsnodes node3"), &["comment = the epilogue"]);
    let again = cluster.ok(1, "ssi node undrain 2; ssi node drain 2; ssi nodes");
    assert!(!again.contains("node2 is drained because"), "{again}");
}

#[test]
fn a_hook_that_another_user_could_replace_is_refused() {
    let cluster = cluster!(2);
    let (directory, program) = (cluster.dir.display(), file(&cluster, "prologue", "#!/bin/sh"));
    let links = format!("cp {program} open/copy; ln -s {program} open/link; ln -s open/link chain");
    cluster.ok(1, &format!("cd {directory}; mkdir -m 777 open; {links}"));
    let configure = |name: &str| format!("ssi job config --prologue {directory}/{name}");
    for name in ["open/copy", "open/link", "chain"] {
        fails(&cluster, &configure(name), 1, &["/open must belong to root"]);
    }
    cluster.ok(1, &format!("chmod +t {directory}/open; {}", configure("chain")));
    assert_eq!(output_of(&cluster, "", "echo ran"), "ran");
    cluster.ok(1, &format!("chmod -t {directory}/open"));
    submit(&cluster, "", "true");
    wait_until("a node is drained", TIMEOUT, || {
        cluster.ok(1, "ssi nodes").contains("/open must belong to root")
    });
}

#[test]
fn a_job_that_is_requeued_in_its_prologue_has_not_run_yet() {
    let cluster = cluster!(2);
    let text =
        format!("#!/bin/sh\ncd {}\n[ -e started ] && exit\necho >started\nsleep 290", cluster.dir.display());
    cluster.ok(1, &format!("ssi job config --prologue {}", file(&cluster, "prologue", &text)));
    file(&cluster, "out", "of an earlier job\n");
    let id = submit(&cluster, "-r y -o out", "echo run $SSI_RESTART_COUNT");
    wait_until("the prologue starts", TIMEOUT, || !read(&cluster, "started").is_empty());
    cluster.ok(1, &format!("ssi job requeue {id}"));
    wait_for(&cluster, &id, "completed");
    assert_eq!(read(&cluster, "out"), "run 0\n");
}

#[test]
fn a_prologue_that_hangs_ends_with_its_daemon_and_with_its_job() {
    let cluster = cluster!(2);
    // The lock shows whether an earlier copy still runs.
    let text = format!(
        "#!/bin/sh\ncd {}\nexec 9> $SSI_NODE_NAME.lock\nflock 9\necho >> $SSI_NODE_NAME.starts\nsleep 290",
        cluster.dir.display()
    );
    cluster.ok(1, &format!("ssi job config --prologue {}", file(&cluster, "prologue", &text)));
    let id = submit(&cluster, "-l nodes=2", "true");
    let starts =
        |count| wait_until("the prologue starts", TIMEOUT, || read(&cluster, "node2.starts").len() == count);
    starts(1);
    crate::files::restart_daemon(&cluster, 2, "ssid");
    starts(2);
    cluster.ok(1, &format!("ssi pbs qdel {id}"));
    wait_for(&cluster, &id, "cancelled");
    cluster.ok(1, &format!("cd {}; flock node1.lock flock node2.lock true", cluster.dir.display()));
}
