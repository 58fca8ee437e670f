//! Files on which nfs-ganesha by itself goes wrong.

use super::serve;
use crate::injection::Injection;

#[test]
fn odd_modes_acls_and_quotas_show_and_count_as_on_a_node() {
    let tree = "install -d -o 1001 -m 1644 sticky; install -d -o 1001 -m 750 acl; setfacl -m u:1002:rx,d:u:1002:r acl
        echo text > acl/f; echo kept | tee other > own; chmod 444 other own; chown 1001 acl/f own
        mkdir small; ssi fs quota set --dir small --bytes 8M; touch small/f";
    let Some((cluster, mut client)) = serve(tree, 120) else { return };
    client.run("s, named = Session('a'), Mount('10.77.0.100:/lab', 1002)");
    for (code, expected) in [
        ("named.list('/')", "acl other own small sticky"),
        ("oct(s.get('sticky', MODE)), s.set('sticky', valued(MODE, 0o755))", "('0o1644', None)"),
        ("oct(s.get('acl/f', MODE))", "0o640"),
        ("s.set('acl/f', valued(MODE, 0o740)); named.read('/acl/f')", "text"),
        ("s.set('acl/f', valued(ACL, 1, 0, 0, 1, 'EVERYONE@'))", "ATTRNOTSUPP"),
        ("s.get('small', SPACE_TOTAL), s.get('small/f', SPACE_TOTAL)", "(8388608, 8388608)"),
        ("s.open('pack', FOR_BOTH, valued(MODE, 0o444)); s.open('pack', FOR_READING)", "None"),
        ("s.open('log', FOR_WRITING, valued(MODE, 0o444)); s.open('log', FOR_READING)", "None"),
        ("s.open('own', FOR_READING); s.open('other', FOR_READING)", "None"),
        ("s.open('own', FOR_WRITING)", "ACCESS"),
        ("s.open('other', FOR_WRITING, valued(SIZE, 0, 0))", "ACCESS"),
    ] {
        assert_eq!(client.ask(code), expected, "{code}");
    }
    assert_eq!(cluster.ok(1, "cd /ssi/lab; cat other; stat -c %a sticky acl/f"), "kept\n755\n740");
    let ports = cluster.inside_ok(Some(&cluster.network(1)), "ss -Hlntup | awk '/ganesha/ { print $5 }'");
    assert_eq!(ports.trim().replace("[::ffff:", "").replace(']', ""), "10.77.0.100:2049");
}

#[test]
fn a_directory_keeps_its_handle_when_a_recovery_puts_it_back() {
    let Some((cluster, mut client)) = serve("mkdir work", 120) else { return };
    client.run("raw = Raw(Mount('10.77.0.100:/lab')); before = raw.handle('/work')");
    // The shell holds the removed inode, so the node's kernel gets a new one.
    let scenario = r#"exec 3<work
        job=(--every 1h sh -c '[ -e second ] && exec touch work/new; rmdir work; echo; exec sleep 1000')
        start "${job[@]}" 3<&-; progress 1; kill -KILL $launcher; wait; touch second
        refused 0 "gone back to its start" 'ssirun --checkpoint saved "${job[@]}"'"#;
    let script = format!("cd /ssi/lab\n{}{scenario}", include_str!("../launch/saved/prelude.sh"));
    let ran = cluster.on(1, &["bash", "-c", &script]);
    assert_eq!(ran.code, 0, "{ran:?}");
    client.run("raw.call('/', before, xdr(15, 'new'))");
    assert_eq!(client.ask("raw.handle('/work') == before"), "True");
    assert_eq!(client.ask("Session('a').get('work', SPACE_TOTAL) > 0"), "True");
}

#[test]
fn a_client_creates_a_name_that_a_job_keeps_removing() {
    let Some((cluster, mut client)) = serve("true", 120) else { return };
    client.run("s = Session('a')");
    let mut results = std::collections::BTreeSet::new();
    std::thread::scope(|scope| {
        let job =
            scope.spawn(|| cluster.ok(1, "cd /ssi/lab; umask 0; for _ in $(seq 200); do >x; rm x; done"));
        while !job.is_finished() || results.iter().all(|result| result == "DELAY") {
            results.insert(client.ask("s.open('x', FOR_BOTH, valued(MODE, 0o666))"));
        }
    });
    results.remove("DELAY");
    assert_eq!(Vec::from_iter(results), ["None"]);
}

#[test]
fn a_client_repeats_a_listing_whose_entry_vanishes_between_two_looks_at_it() {
    let Some((cluster, mut client)) = serve("touch gone kept", 120) else { return };
    client.run("m = Mount('10.77.0.100:/lab')");
    let server = cluster.process(1, "ganesha.nfsd")[0];
    let removal = Injection::start(server, "newfstatat", "error=ENOENT:when=2+", Some("gone"));
    assert_eq!(client.ask("m.list('/')"), "DELAY");
    drop(removal);
    cluster.ok(1, "rm /ssi/lab/gone");
    assert_eq!(client.ask("m.list('/')"), "kept");
}
