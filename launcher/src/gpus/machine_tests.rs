//! Mocks of the drivers' files, and of the rules by which the runtimes number GPUs.

use super::machine::{IndexedGpus, Machine, Selection, number_of, sole_vendor};
use super::*;
use pm::cgroup::DeviceNumber;
use pm::environment::replace;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

/// A machine's root. Its device files are links to harmless devices, which needs no privileges.
struct Mock {
    root: tempfile::TempDir,
    /// In the order of the runtimes.
    nvidia: Vec<PathBuf>,
    amd: Vec<PathBuf>,
}

impl Mock {
    /// NVIDIA's minors descend with the bus address. All of AMD's GPUs but the first are partitions.
    fn new(nvidia: usize, amd: usize) -> Mock {
        let mut mock = Mock { root: tempfile::tempdir().unwrap(), nvidia: Vec::new(), amd: Vec::new() };
        for (bus, minor) in (0..nvidia).rev().enumerate() {
            let information = mock.path(&format!("proc/driver/nvidia/gpus/0000:3{bus}:00.0/information"));
            fs::write(information, format!("Model: \t A\nDevice Minor: \t {minor}\n")).unwrap();
            symlink(
                format!("../../../0000:3{bus}:00.0"),
                mock.path(&format!("sys/class/drm/card{bus}/device")),
            )
            .unwrap();
            mock.nvidia.push(mock.path(&format!("dev/nvidia{minor}")));
        }
        for (node, minor) in (8..).zip([0].into_iter().chain(128..128 + amd)) {
            let properties = mock.path(&format!("sys/class/kfd/kfd/topology/nodes/{node}/properties"));
            fs::write(properties, format!("simd_count {minor}\ndrm_render_minor {minor}\n")).unwrap();
            mock.amd.extend((minor > 0).then(|| mock.path(&format!("dev/dri/renderD{minor}"))));
        }
        if amd > 0 {
            mock.path("sys/bus/pci/drivers/amdgpu/0000:03:00.0/drm/renderD128/dev");
        }
        for (path, device) in mock.all().iter().zip(["null", "zero", "full", "random"]) {
            symlink(format!("/dev/{device}"), path).unwrap();
        }
        mock
    }

    fn path(&self, name: &str) -> PathBuf {
        let path = self.root.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        path
    }

    fn all(&self) -> Vec<PathBuf> {
        [self.nvidia.clone(), self.amd.clone()].concat()
    }

    fn scan(&self, selection: Selection) -> Machine {
        Machine::scan(self.root.path(), &selection)
    }

    /// The GPUs that the runtime of `gpu` shows to a program.
    fn seen(&self, gpu: &PathBuf, env: &[String], denied: &[DeviceNumber]) -> Vec<PathBuf> {
        let select = |gpus: Vec<PathBuf>, list: Option<&str>| match list {
            Some(list) => {
                list.split(',').map_while(|item| gpus.get(item.parse::<usize>().ok()?).cloned()).collect()
            }
            None => gpus,
        };
        let open = |gpus: &[PathBuf]| {
            gpus.iter().filter(|gpu| !denied.contains(&number_of(gpu).unwrap())).cloned().collect()
        };
        if self.nvidia.contains(gpu) {
            assert_eq!(value_in(env, "CUDA_DEVICE_ORDER"), Some("PCI_BUS_ID"));
            return select(open(&self.nvidia), value_in(env, CUDA));
        }
        select(select(open(&self.amd), value_in(env, ROCR)), value_in(env, HIP).or(value_in(env, CUDA)))
    }

    /// Checks that the job sees its GPUs `own`, and each of as many ranks another one of them.
    fn check(&self, job: &[String], own: &[PathBuf], denied: &[DeviceNumber]) {
        let ranks = divide(job, sole_vendor(self.root.path()), own.len(), 1, |_| true).unwrap();
        for (gpu, changes) in own.iter().zip(ranks) {
            let seen = self.seen(gpu, job, denied);
            assert!(seen.contains(gpu) && seen.iter().all(|other| own.contains(other)), "{job:?}");
            let mut env = job.to_vec();
            replace(&mut env, changes);
            assert_eq!(self.seen(gpu, &env, denied), std::slice::from_ref(gpu), "{env:?}");
        }
    }
}

#[test]
fn jobs_and_ranks_see_their_own_gpus_whatever_is_listed() {
    // Each job comes from the node of the one before, which may be of another vendor.
    let mut env = Vec::new();
    for mock in [Mock::new(4, 0), Mock::new(0, 4), Mock::new(2, 2)] {
        assert_eq!(mock.scan(Selection::All).offered, mock.all());
        let listed = Vec::from_iter(mock.all().into_iter().skip(1).rev());
        let machine = mock.scan(Selection::Listed(listed.clone()));
        for (subset, has_cgroups) in (1..8).flat_map(|subset| [(subset, true), (subset, false)]) {
            let own: IndexedGpus =
                (0..).zip(listed.clone()).filter(|(index, _)| subset >> index & 1 == 1).collect();
            let changes = for_node(&env, machine.variables(&own, has_cgroups));
            replace(&mut env, changes);
            let denied = if has_cgroups { machine.denied(&own) } else { Vec::new() };
            let own = Vec::from_iter(own.into_values().rev());
            mock.check(&env, &own, &denied);
            assert_eq!(has(&env, CUDA), own.iter().any(|gpu| mock.nvidia.contains(gpu)));
            assert_eq!(has(&env, ROCR), own.iter().any(|gpu| mock.amd.contains(gpu)));
        }
    }
}

#[test]
fn on_amd_the_lists_of_slurm_and_of_the_user_select_once() {
    let mock = Mock::new(0, 4);
    let (mut env, mut of_slurm) = (Vec::new(), vec![format!("{CUDA}=2,3"), format!("{ROCR}=2,3")]);
    keep_to_vendor(&mut of_slurm, sole_vendor(mock.root.path()));
    replace(&mut env, of_slurm);
    mock.check(&env, &mock.amd[2..], &[]);
    env.push(format!("{CUDA}=0,1"));
    mock.check(&env, &mock.amd[2..], &[]);
}

#[test]
fn a_gpu_is_denied_under_all_its_names_and_before_it_has_a_device_file() {
    let mock = Mock::new(2, 0);
    let before = Selection::All.fingerprint(mock.root.path());
    fs::remove_file(&mock.nvidia[0]).unwrap();
    assert_ne!(Selection::All.fingerprint(mock.root.path()), before);
    let machine = mock.scan(Selection::All);
    assert_eq!((&machine.offered[..], machine.problems.len()), (&mock.nvidia[1..], 1));
    let denied = machine.denied(&[(0, mock.nvidia[1].clone())].into());
    let is_denied = |(major, minor)| denied.contains(&DeviceNumber { major, minor });
    assert_eq!([(195, 1), (226, 0), (226, 1), (195, 255)].map(is_denied), [true, true, false, false]);
    let twice = Selection::Listed(vec![mock.nvidia[1].clone(), Path::new("/dev/zero").into()]);
    assert_eq!(mock.scan(twice).offered, mock.nvidia[1..]);
}
