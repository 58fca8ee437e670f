//! `ssi netboot`. All its traffic stays on the local cluster's own bridge.

use super::{LIMIT, as_root, host, refused, restart, unpacked, view};
use ssi_tests::faults::NetworkNamespace;
use ssi_tests::{Cluster, ssi_binary, wait_until};
use std::path::Path;
use std::time::Duration;

const MAC: &str = "52:54:00:12:34:56";
const BOOT_LIMIT: Duration = Duration::from_secs(420);
const RANKS: &str = r#"
#include <mpi.h>
#include <stdio.h>
#include <unistd.h>
int main(void) {
    char own[64] = "", all[2][64];
    MPI_Init(0, 0);
    gethostname(own, 63);
    MPI_Allgather(own, 64, MPI_CHAR, all, 64, MPI_CHAR, MPI_COMM_WORLD);
    printf("%s+%s\n", all[0], all[1]);
    return MPI_Finalize();
}"#;

/// A script for a machine of the cluster's network, with the unpacked programs.
fn script(cluster: &Cluster, tools: &Path, text: &str) -> String {
    let (dir, tools, ssi) = (cluster.dir.display(), tools.display(), ssi_binary().with_file_name(""));
    let libraries = "$T/usr/lib/x86_64-linux-gnu:$T/lib/x86_64-linux-gnu";
    format!(
        "set -e; cd '{dir}'; T='{tools}'; export SSI_DIR=node1 PATH='{}':\"$T/usr/sbin:$PATH\" LD_LIBRARY_PATH=\"{libraries}\"; {text}",
        ssi.display()
    )
}

fn init(options: &str) -> String {
    format!(r#"ssi netboot init --kernel "$T"/boot/vmlinuz-* --ipxe "$T/usr/lib/ipxe" {options}"#)
}

fn serve(cluster: &Cluster, tools: &Path, options: &str) {
    let start = format!("{}; ssi netboot serve --interface eth0 > node1/netboot.log 2>&1 &", init(options));
    cluster.inside_ok(Some(&cluster.network(1)), &script(cluster, tools, &start));
    wait_until("dnsmasq runs", LIMIT, || host(cluster, "cat node1/netboot.log || :").contains("TFTP root"));
}

/// The name, node number and state of each machine.
fn listed(cluster: &Cluster) -> String {
    host(cluster, "ssi netboot list | awk 'NR > 1 { print $1, $2, $5 }'")
}

#[test]
#[ignore = "long"]
fn only_root_of_an_admitted_machine_joins_and_its_node_neither_votes_nor_stores() {
    let Some(tools) = &unpacked("netboot") else { return };
    let cluster = &as_root!(2, "--lease", "3s", "--failure-timeout", "6s");
    let on = |network: &NetworkNamespace, text: &str| {
        cluster.inside_sh(Some(network), &script(cluster, tools, text))
    };
    let fails = |network: &NetworkNamespace, text: &str, reason: &str| {
        let ran = on(network, text);
        assert!(ran.code != 0 && ran.err.contains(reason), "{text}: {ran:?}");
    };
    refused(cluster, &format!("ssi addnode --mac {MAC}"), "ssi netboot init");
    fails(&cluster.network(1), &init("--module e1000 --include node2/key"), "has the cluster key");
    host(cluster, "umask 077; touch private");
    fails(&cluster.network(1), &init("--module e1000 --include private"), "is private");
    serve(cluster, tools, "--module e1000 --gateway 10.77.0.9");
    host(cluster, &format!("ssi addnode --mac {MAC} --address 10.77.0.3"));
    refused(cluster, "ssi addnode --mac 5254.0012.3456", "belongs to the machine diskless1");
    refused(cluster, "ssi addnode --mac 52:54:00:12:34", "12 hexadecimal digits");
    refused(cluster, "ssi addnode --mac 2:0:0:0:0:1 --name Diskless1", "belongs to the machine diskless1");
    refused(cluster, "ssi addnode --mac 2:0:0:0:0:1 --address 10.77.0.9", "belongs to the gateway");
    fails(&cluster.network(1), &init("--gateway 10.77.0.3"), "belongs to the machine");

    let (machine, unadmitted) = (&cluster.plug_in(3), &cluster.plug_in(4));
    let download = "for name in boot.ipxe vmlinuz initramfs; do busybox wget -q -Y off http://10.77.0.1:710/$name; cmp $name node1/netboot/public/$name; done
        grep -rlaE \"$(head -c 64 node1/key)|ssi1[[:alnum:]]{100}\" node1/netboot node1/key";
    assert_eq!(on(unadmitted, download).out, "node1/key\n");
    fails(unadmitted, "busybox wget -Y off http://10.77.0.1:710/../../key", "404");
    let join =
        |number| format!("ssi --dir node{number} netboot join --server 10.77.0.1 --address 10.77.0.{number}");
    fails(unadmitted, &join(4), "no machine 10.77.0.4");
    fails(
        machine,
        &format!(
            "cp \"$(command -v ssi)\" .; setpriv --reuid 4321 --regid 4321 --clear-groups ./{}",
            join(3)
        ),
        "only root",
    );
    assert_eq!(listed(cluster), "diskless1 - admitted");

    for name in ["diskless1", "renamed"] {
        assert_eq!(on(machine, &join(3)).out, "this machine is node 3\n");
        cluster.start_node(machine);
        wait_until("it runs", LIMIT, || cluster.sh(3, "hostname").out.trim() == name);
        fails(machine, &join(3), "is still running");
        view(
            cluster,
            3,
            "head -c 5M /dev/urandom > /ssi/file; ssi fs status --wait; ssi node rename 3 renamed",
        );
        refused(cluster, "ssi cluster voters --replace 1 3", "diskless");
        assert_eq!(host(cluster, "ssi fs status | awk '$1 == 3 { print $2, $3 }'"), "- -");
        cluster.kill_node(3);
        cluster.wait_state(1, 3, "DOWN", LIMIT);
        assert!(!host(cluster, "rm -r node3; ssi fs status").contains("the store of node 3"));
    }
    host(cluster, "ssi rmnode 3");
    fails(machine, &join(3), "no machine 10.77.0.3");
}

#[test]
#[ignore = "long"]
fn a_virtual_machine_boots_by_pxe_and_runs_a_rank_also_after_a_reboot() {
    let (Some(tools), Some(debian)) = (&unpacked("netboot"), unpacked("shared-root")) else { return };
    let cluster = &as_root!(1, "--lease", "20s", "--failure-timeout", "40s");
    std::fs::write(cluster.dir.join("ranks.c"), RANKS).unwrap();
    view(cluster, 1, &format!("mpicc.mpich -o /ssi/ranks '{}/ranks.c'", cluster.dir.display()));
    host(
        cluster,
        &format!(
            "ssi root create debian --from '{}' --exclude /usr/lib/python3 --exclude /usr/lib/python3.11 --exclude /usr/share --exclude /var/lib; ssi root use debian",
            debian.display()
        ),
    );
    restart(cluster, 1);
    serve(cluster, tools, "--append 'console=ttyS0 quiet'");
    host(cluster, &format!("ssi addnode --mac {MAC}"));
    let boot = format!(
        r#"ip tuntap add tap0 mode tap; ip link set tap0 master br0 up
        sh "$T/qemu" -nodefaults -display none -machine graphics=off -m 1536 -serial file:node1/console.log -netdev tap,id=n,ifname=tap0,script=no,downscript=no \
            -device virtio-net-pci,netdev=n,mac={MAC},bootindex=1 -L "$T/usr/lib/ipxe/qemu" > node1/qemu.log 2>&1 &"#
    );
    cluster.inside_ok(None, &script(cluster, tools, &boot));
    let runs_a_rank = || {
        wait_until("it has booted the latest image", BOOT_LIMIT, || {
            ssi_tests::sleep_for(Duration::from_secs(1));
            listed(cluster) == "diskless1 2 current"
        });
        // An emulated machine can take longer to mount its root than a command waits.
        wait_until("it runs commands", BOOT_LIMIT, || cluster.on(1, &["onnode", "2", "true"]).code == 0);
        assert_eq!(view(cluster, 1, "onnode 2 cat /run/ssi/root"), "debian");
        assert_eq!(
            view(cluster, 1, "ssirun -hosts node1,diskless1 /ssi/ranks | grep +"),
            ["node1+diskless1"; 2].join("\n")
        );
    };
    runs_a_rank();
    let update = init("--append 'console=ttyS0 quiet' --module virtio_pci,virtio_net");
    cluster.inside_ok(Some(&cluster.network(1)), &script(cluster, tools, &update));
    assert!(host(cluster, "ssi doctor || :").contains("an old boot image runs on diskless1"));
    cluster.on(2, &["ssi", "node", "stop"]);
    runs_a_rank();
}
