//! What a node keeps apart from the way it was started, and from later changes on its host.

use rustix::process::geteuid;
use ssi_tests::{Cluster, cannot_run, quoted, ssi_binary, wait_until};
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(30);

/// Starts a cluster through a script, which must end by executing `$SSI "$@"`. `None` if the test is skipped.
fn started_by(directory: &Path, nodes: u32, script: &str) -> Option<Cluster> {
    if let Some(why) = cannot_run().or((!geteuid().is_root()).then(|| "skipped: this needs root".into())) {
        println!("{why}");
        return None;
    }
    let starter = directory.join("starter");
    fs::write(&starter, format!("#!/bin/sh -e\nexport SSI={}\n{script}\n", quoted(ssi_binary()))).unwrap();
    fs::set_permissions(&starter, fs::Permissions::from_mode(0o755)).unwrap();
    Some(Cluster::start_of(&starter, nodes, &[]))
}

/// Prints what the process has inherited, and the session keyring's number in a second line. It leaves a key behind.
const PROBE: &str = r#"#!/bin/sh
status() { sed -n "s/^$1:\t//p" /run/ssi/localproc/self/status; }
keys=$(keyctl show @s | grep -c secret)
keyctl add user secret left @s >/dev/null
echo keys $keys, oom $(cat /run/ssi/localproc/self/oom_score_adj), login $(cat /run/ssi/localproc/self/loginuid), \
    inheritable $((0x$(status CapInh))), ignored $((0x$(status SigIgn) & 7)), variable ${STARTER-none}
keyctl id @s
"#;

#[test]
fn tasks_jobs_and_services_inherit_nothing_from_the_starter_or_each_other() {
    let directory = tempfile::tempdir().unwrap();
    // A container may forbid the protection or the login, which the test then cannot see.
    let script = r#"
        { echo -500 >/proc/self/oom_score_adj; } 2>/dev/null || true
        { echo 61009 >/proc/self/loginuid; } 2>/dev/null || true
        trap '' HUP QUIT
        export STARTER=administrator
        exec setpriv --inh-caps +chown keyctl session - sh -c \
            'keyctl add user secret of-root @s >/dev/null; exec "$SSI" "$@"' - "$@" 2>/dev/null"#;
    let Some(cluster) = started_by(directory.path(), 2, script) else { return };
    cluster.ok(1, &format!("cd /ssi; chmod 1777 .; cat >probe <<'END'\n{PROBE}END\nchmod 755 probe"));
    let mut keyrings = Vec::new();
    for user in [61003, 61004] {
        // A remote command does inherit the signals that its caller ignores, and the test may be started so.
        let switch = format!(
            "cd /ssi; env --default-signal HOME=/ssi setpriv --reuid {user} --regid {user} --clear-groups"
        );
        for way in [
            format!("{switch} onnode 2 ./probe"),
            format!("{switch} ssirun -H node2 ./probe"),
            format!(
                "{switch} ssi job submit -W block=true -j oe -o job{user} probe >/dev/null; cat job{user}"
            ),
            format!(
                "cd /ssi; ssi service add s{user} --user {user} --directory /ssi -- \
                 /bin/sh -c './probe >draft{user}; mv draft{user} service{user}; exec sleep 600' >/dev/null
                 until cat service{user} 2>/dev/null; do sleep 0.05; done"
            ),
        ] {
            let seen = cluster.ok(1, &way);
            let (state, keyring) = seen.split_once('\n').unwrap_or_else(|| panic!("{way}: {seen}"));
            let clean = "keys 0, oom 0, login 4294967295, inheritable 0, ignored 0, variable none";
            assert_eq!(state, clean, "{way}");
            assert!(!keyrings.contains(&keyring.to_owned()), "{way} shares a keyring");
            keyrings.push(keyring.to_owned());
        }
    }
    // As after a login, the user's own keyring is in reach, and commands do not use up the user's quota of 200 keys.
    let own = r#"keyctl add user mine 7 @u >/dev/null; keyctl pipe %user:mine; keyctl purge user mine >/dev/null
        keyctl rdescribe @s | cut -d';' -f2"#;
    let as_user =
        ["setpriv", "--reuid=61003", "--regid=61003", "--clear-groups", "onnode", "2", "sh", "-c", own];
    assert_eq!(cluster.on(1, &as_user).out, "70\n");
    // A moved process begins as a stub of root, and must not keep root's keyring.
    let moved = r#"bash -ec 'migrate $$ 2; hostname; keyctl show @s | grep -o "_uid.*"' </dev/null"#;
    let switch = "cd /ssi; setpriv --reuid 61003 --regid 61003 --clear-groups";
    if cfg!(target_arch = "x86_64") {
        assert_eq!(cluster.ok(1, &format!("{switch} {moved}")), "node2\n_uid.61003");
    }
}

#[test]
fn the_starters_umask_shuts_no_user_out() {
    let directory = tempfile::tempdir().unwrap();
    let Some(cluster) = started_by(directory.path(), 2, r#"umask 077; exec "$SSI" "$@""#) else { return };
    let user = "cd /; setpriv --reuid 61003 --regid 61003 --clear-groups";
    assert_eq!(cluster.ok(1, &format!("{user} onnode 2 getent hosts node1 | xargs")), "10.77.0.1 node1");
}

#[test]
fn the_view_keeps_its_names_and_path_when_the_hosts_files_are_replaced() {
    let directory = tempfile::tempdir().unwrap();
    let etc = directory.path().join("etc");
    let script = format!(
        r#"cp -a /etc {0}; exec unshare -m --propagation slave sh -c 'mount --bind {0} /etc && exec "$SSI" "$@"' - "$@""#,
        etc.display()
    );
    let Some(cluster) = started_by(directory.path(), 2, &script) else { return };
    for round in ["first", "second"] {
        for (name, text) in
            [("hosts", format!("192.0.2.8 {round}\n")), ("profile", format!("PATH=/usr/bin; SITE={round}\n"))]
        {
            fs::write(etc.join("draft"), text).unwrap();
            fs::rename(etc.join("draft"), etc.join(name)).unwrap();
        }
        let look = format!(
            "getent -s files hosts node2 {round} | wc -l; grep -c ' /etc/hosts ro' /proc/self/mountinfo
             . /etc/profile; echo $SITE $(command -v onnode)"
        );
        let wanted = format!("2\n1\n{round} /run/ssi/bin/onnode\n");
        wait_until("the view has the new files and its own additions", LIMIT, || {
            cluster.sh(1, &look).out == wanted
        });
    }
}
