//! PMI, and unmodified programs on MPICH and Open MPI.

use super::{OTHER_USER, fails, file};
use ssi_tests::cluster;

const PMI_CLIENT: &str = r#"#!/bin/bash
ask() { echo "cmd=$*" >&$PMI_FD; read -r reply <&$PMI_FD; }
ask init; ask get_my_kvsname; kvs=${reply##*=}
ask put kvsname=$kvs key=-allgather-shm-1-$PMI_RANK value=x
ask barrier_in
[ $PMI_RANK = 0 ] && { sleep 0.6; ask put kvsname=$kvs key=late value=found; ask publish_name service=s port=p; }
ask barrier_in
ask get kvsname=$kvs key=late; echo ${reply##*=}
[ $PMI_RANK = $((PMI_SIZE - 1)) ] && { ask lookup_name service=s; port=${reply##*=}; ask get_appnum; echo $port${reply##*=}; }
ask finalize
"#;

const MPI4PY: &str = "#!/usr/bin/python3
import sys
from mpi4py import MPI
world = MPI.COMM_WORLD
if sys.argv[1:] and world.rank == 1:
    world.Abort(7)
local = world.Split_type(MPI.COMM_TYPE_SHARED).size
seen = world.gather(f'{MPI.Get_processor_name()}/{local}/{world.Get_attr(MPI.APPNUM)}')
if seen:
    print(*seen)
";

#[test]
fn barriers_are_strict_and_cost_messages_per_node() {
    let cluster = cluster!(3);
    let client = file(&cluster, "client", PMI_CLIENT);
    for each in [1, 16] {
        let ran = cluster
            .sh(1, &format!("ssirun -v -ppn {each} -n 1 {client} : {client} | sort | uniq -c | xargs"));
        assert_eq!(ran.out, format!("{} found 1 p1\n", 3 * each));
        // Each node sends one message to join and one for each fence; the name service adds two.
        assert_eq!(ran.err, "ssirun: 3 nodes, 2 fences, 11 wire-up messages received\n");
    }
}

#[test]
fn a_second_init_ends_the_job_and_fault_tolerance_is_refused() {
    let cluster = cluster!(1);
    let init = "echo cmd=init >&$PMI_FD; read -r reply <&$PMI_FD";
    fails(&cluster, &format!("ssirun bash -c '{init}; ({init}); sleep 1291'"), 1, &["initialised MPI again"]);
    let parent = "import os, subprocess, sys, mpi4py.MPI\n\
                  subprocess.run([sys.executable, '-c', 'import mpi4py.MPI, signal; signal.pause()'], env=os.environ)";
    let parent = ssi_tests::quoted(file(&cluster, "parent.py", parent));
    fails(&cluster, &format!("ssirun /usr/bin/python3 {parent}"), 1, &["initialised MPI again"]);
    fails(&cluster, "ssirun --mca mpi_ft_enable true true", 2, &["fault tolerance"]);
    cluster.ok(1, "ssirun --mca mpi_ft_enable false true");
}

#[test]
fn a_wrapper_may_use_descriptors_3_to_9() {
    let cluster = cluster!(2);
    let client = file(&cluster, "client", PMI_CLIENT);
    let wrapper = format!("#!/bin/sh\nexec 3>&1 4>&1 5>&1 6>&1 7>&1 8>&1 9>&1\n{client} >&9\n");
    let wrapper = file(&cluster, "wrapper", &wrapper);
    assert_eq!(cluster.ok(1, &format!("ssirun -ppn 1 {wrapper} | sort | xargs")), "found found p0");
    // With this many ranks, one of the launch agent's own descriptors has the same number as PMI_FD.
    let open = "ssirun --localview -H 1:24 sh -c 'ls /proc/$$/fd; :' | sort -n | uniq -c | xargs";
    assert_eq!(cluster.ok(1, open), "24 0 24 1 24 2 24 47");
}

#[test]
fn mpi4py_on_open_mpi_forms_one_world() {
    let cluster = cluster!(3);
    let program = file(&cluster, "world.py", MPI4PY);
    let mpmd = format!("ssirun -H 1:2,2,3 -n 1 {program} : sh -c '{program}; :'");
    assert_eq!(cluster.ok(2, &mpmd), "node1/2/0 node1/2/1 node2/1/1 node3/1/1");
    for launcher in [
        "ssirun --mpi=pmix --mca pmix_base_async_modex 1 --mca pmix_base_collect_data 0",
        "ssirun --localview",
        "mpirun.openmpi --allow-run-as-root",
    ] {
        assert_eq!(
            cluster.ok(1, &format!("{launcher} -H node2,node3 {program}")),
            "node2/1/0 node3/1/0",
            "{launcher}"
        );
    }
    if rustix::process::geteuid().is_root() {
        let nameless = format!("cd /; HOME=/ {OTHER_USER} ssirun -H node2 {program}");
        assert_eq!(cluster.ok(1, &nameless), "node2/1/0");
    }
    assert_eq!(cluster.ok(1, "ssirun --localview stat -fc %T /proc"), "proc");
    assert_eq!(cluster.ok(1, "mpiexec.hydra -hosts node2,node3 -n 2 hostname | sort"), "node2\nnode3");
    fails(&cluster, &format!("ssirun -ppn 1 {program} abort"), 7, &["rank 1 on node2", "aborted"]);
    fails(
        &cluster,
        &format!("SSI_PMIX_LIBRARY=absent.so ssirun -H node3 {program}"),
        255,
        &["node3", "install libpmix2"],
    );
    // Like PMIx 3, the C library loads but lacks the functions of version 4.
    let too_old = format!("SSI_PMIX_LIBRARY=libc.so.6 ssirun -H node3 {program}");
    fails(&cluster, &too_old, 255, &["older than OpenPMIx 4.1", "SSI_PMIX_LIBRARY"]);
    assert_eq!(cluster.ok(1, "onall ls /dev/shm"), "");
}

#[test]
fn the_pmix_server_uses_the_library_of_the_ranks() {
    let cluster = cluster!(1);
    let source = "#!/usr/bin/python3
import os
from mpi4py import MPI
print(*{os.path.dirname(line.split()[-1]) for line in open(f'/proc/{os.getppid()}/maps') if 'libpmix.so' in line})
";
    let (program, dir) = (file(&cluster, "maps.py", source), cluster.dir.display());
    let copy = format!("cp -P $(pkg-config --variable=libdir pmix)/libpmix.so.2* {dir}");
    let job = format!("ssirun --localview env LD_PRELOAD={dir}/libpmix.so.2 {program}");
    assert_eq!(cluster.ok(1, &format!("{copy}; {job}")), dir.to_string());
}

#[test]
fn printed_lines_survive_an_abort_and_bytes_stay_exact() {
    let cluster = cluster!(2);
    // The program prints one line through Python's output buffer, and one through the C library's.
    let source = "#!/usr/bin/python3
import ctypes, sys
from mpi4py import MPI
print('python')
ctypes.CDLL(None).puts(b'c')
MPI.COMM_WORLD.Barrier()
MPI.COMM_WORLD.Abort(3) if MPI.COMM_WORLD.rank else MPI.COMM_WORLD.Barrier()
";
    let program = file(&cluster, "fail.py", source);
    let lines = |command: &str| {
        cluster.ok(1, &format!("unset PYTHONUNBUFFERED; ssirun -ppn 1 {command} | sort | xargs"))
    };
    for command in [program.clone(), format!("/usr/bin/python3 -B {program}"), format!("-u env {program}")] {
        assert_eq!(lines(&command), "c c python python", "{command}");
    }
    // Behind a wrapper such as env(1), the rank's output is a pipe, and Open MPI sets the buffering.
    assert_eq!(lines(&format!("env {program}")), "c c");
    assert_eq!(cluster.ok(1, "ssirun sh -c 'test -t 1 || echo pipe'"), "pipe");
    cluster.ok(1, "cd /dev/shm; head -c 1M /dev/urandom > data; ssirun -u -H node2 cat < data | cmp - data");
}

#[test]
fn open_mpi_knows_which_ranks_share_a_socket() {
    let cluster = cluster!(1);
    // 6 is OMPI_COMM_TYPE_SOCKET, and 2 is OMPI_COMM_TYPE_CORE.
    let source = "#!/usr/bin/python3
from mpi4py import MPI
world = MPI.COMM_WORLD
seen = world.gather([world.Split_type(kind).allgather(world.rank) for kind in (6, 2)])
if seen:
    print(*seen)
";
    let program = file(&cluster, "split.py", source);
    let job =
        format!("HWLOC_SYNTHETIC='pack:2 core:2 pu:1' ssirun -n 3 --map-by socket --bind-to core {program}");
    assert_eq!(cluster.ok(1, &job), "[[0, 2], [0]] [[1], [1]] [[0, 2], [2]]");
    // Open MPI deals the adapters out among the ranks that share a socket.
    let unbound = format!("HWLOC_SYNTHETIC='pack:2 core:2 pu:1' ssirun -n 2 --bind-to none {program}");
    assert_eq!(cluster.ok(1, &unbound), "[[0, 1], [0]] [[0, 1], [1]]");
}

#[test]
#[ignore = "long"]
fn hpcc_verifies_its_results() {
    let cluster = cluster!(3);
    // HPCC's input file. After four unused lines: one problem of order 200 in blocks of 20 on a 1 x 3 grid, then one variant of each algorithm.
    let input = "- - - 8 1 200 1 20 0 1 1 3 16.0 1 2 1 4 1 2 1 1 1 1 1 1 2 64 0 0 1 8 - 0 0 0 0";
    let report = cluster.ok(1, &format!("cd /ssi; printf '%s\\n' {input} > hpccinf.txt; ssirun -ppn 1 --mca mpi_yield_when_idle 1 hpcc && cat hpccoutf.txt"));
    for line in ["Success=1", "CommWorldProcs=3", "HPL_N=200", "MPIRandomAccess_Errors=0"] {
        assert!(report.lines().any(|found| found == line), "no {line} in {report}");
    }
}

#[test]
#[ignore = "long"]
fn the_rust_example_computes_pi() {
    let target = ssi_tests::ssi_binary().with_file_name("mpi-pi");
    let mut build = std::process::Command::new(env!("CARGO"));
    build.args(["build", "--quiet", "--locked", "--target-dir"]).arg(&target).env("MPICC", "mpicc.mpich");
    assert!(
        build
            .current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../examples/mpi-pi"))
            .status()
            .unwrap()
            .success()
    );
    let cluster = cluster!(3);
    assert_eq!(
        cluster.ok(1, &format!("ssirun -ppn 2 {}/debug/mpi-pi", ssi_tests::quoted(target))),
        "pi = 3.1415926536 from 6 ranks"
    );
}

#[test]
#[ignore = "long"]
fn parallel_hdf5_writes_one_file_from_three_nodes() {
    let cluster = cluster!(3);
    let program = "#!/usr/bin/python3
from mpi4py import MPI
import h5py, numpy
rank = MPI.COMM_WORLD.rank
with h5py.File('/ssi/data.h5', 'w', driver='mpio', comm=MPI.COMM_WORLD) as file:
    alone, together = (file.create_dataset(name, (3000, 3), dtype='i8') for name in ('alone', 'together'))
    alone[:, rank] = numpy.arange(rank, 9000, 3)
    with together.collective:
        together[:, rank] = numpy.arange(rank, 9000, 3)
";
    let program = file(&cluster, "write.py", program);
    let check = "import h5py; print([list(data[:].flat) == list(range(9000)) for data in h5py.File('/ssi/data.h5').values()])";
    // ROMIO rewrites whole blocks for strided data, under byte-range locks.
    for io in ["ompio", "^ompio"] {
        cluster.ok(
            1,
            &format!("rm -f /ssi/data.h5; ssirun -ppn 1 --mca io {io} --mca mpi_yield_when_idle 1 {program}"),
        );
        assert_eq!(cluster.ok(2, &format!("/usr/bin/python3 -c \"{check}\"")), "[True, True]", "{io}");
    }
}
