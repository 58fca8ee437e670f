//! Writes the boot files into `netboot/` of the state directory. All of them are public.

use super::record::Network;
use super::{HTTP_PORT, Netboot, Refusal, initramfs};
use crate::error::{Error, at, step};
use crate::{Client, system};
use rustix::fs::{CWD, RenameFlags};
use std::fs;
use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};

pub(super) const DIRECTORY: &str = "netboot";
pub(super) const CONFIG: &str = "dnsmasq.conf";
pub(super) const HOSTS: &str = "hosts";
pub(super) const PUBLIC: &str = "public";
pub(super) const SCRIPT: &str = "boot.ipxe";
pub(super) const KERNEL: &str = "vmlinuz";
pub(super) const INITRAMFS: &str = "initramfs";
/// iPXE for BIOS and for UEFI. Both use the firmware's driver.
const LOADERS: [&str; 2] = ["undionly.kpxe", "snponly.efi"];

/// What the machines boot.
pub struct Image {
    /// `ROOT/boot/vmlinuz-VERSION`, whose modules are in `ROOT/lib/modules/VERSION`.
    pub kernel: PathBuf,
    /// The drivers to include and load; if none, all for Ethernet are included.
    pub modules: Vec<String>,
    /// Further files and directories of this host.
    pub included: Vec<PathBuf>,
    /// More for the kernel's command line.
    pub append: String,
    /// The machines' default route.
    pub gateway: Option<Ipv4Addr>,
    /// The directory of iPXE's loaders.
    pub ipxe: PathBuf,
    /// SSI's executables.
    pub programs: Vec<PathBuf>,
    /// The options of `ssi netboot join` that all machines have.
    pub join_options: Vec<String>,
}

/// The name and the network of the interface that has `address`.
pub(super) fn interface(address: IpAddr) -> Result<(String, Network), Error> {
    let found = if_addrs::get_if_addrs()
        .map_err(step("list the interfaces"))?
        .into_iter()
        .find(|own| own.ip() == address);
    match found.map(|own| (own.name, own.addr)) {
        Some((name, if_addrs::IfAddr::V4(own))) if !own.is_loopback() => {
            Ok((name, Network { base: (own.ip & own.netmask).into(), mask: own.netmask.into() }))
        }
        _ => Err(Refusal::NoInterface(address).into()),
    }
}

/// Refuses what dnsmasq, iPXE or a shell would take for syntax, except the characters `also`.
fn plain<'a>(text: &'a str, also: &str) -> Result<&'a str, Refusal> {
    let is_plain =
        text.chars().all(|each| each.is_alphanumeric() || "/._-=:+@".contains(each) || also.contains(each));
    if is_plain { Ok(text) } else { Err(Refusal::Unsafe(text.into())) }
}

fn words(all: &[String]) -> Result<String, Refusal> {
    Ok(all.iter().map(|word| plain(word, "")).collect::<Result<Vec<_>, _>>()?.join(" "))
}

/// Writes the files of the node with this state directory and address, and makes theirs the latest image. Returns their directory.
pub fn init(client: &Client, state: &Path, address: IpAddr, image: &Image) -> Result<PathBuf, Error> {
    system::require_root()?;
    rustix::process::umask(0o022.into());
    let (directory, (_, network)) = (state.join(DIRECTORY), interface(address)?);
    let machines = client.get::<Netboot>()?.machines;
    machines.iter().map(|own| own.address()).chain(image.gateway).try_for_each(|each| network.check(each))?;
    if let Some(machine) = machines.iter().find(|own| Some(own.address()) == image.gateway) {
        return Err(
            Refusal::Taken(machine.address().to_string(), format!("the machine {}", machine.mac())).into()
        );
    }
    let config = dnsmasq_config(plain(&directory.to_string_lossy(), " ")?, address, network);
    let script = ipxe_script(plain(&image.append, " ,")?);
    let gateway = image.gateway.map(|gateway| gateway.to_string()).unwrap_or_default();
    let (modules, options) = (words(&image.modules)?, words(&image.join_options)?);
    let settings = format!(
        "prefix={}\ngateway={gateway}\nmodules='{modules}'\noptions='{options}'\n",
        network.mask.count_ones()
    );

    system::own_directory(&directory, 0o755)?;
    let lock =
        fs::File::options().append(true).create(true).open(state.join("netboot.lock")).map_err(at(state))?;
    rustix::fs::flock(&lock, rustix::fs::FlockOperation::NonBlockingLockExclusive)
        .map_err(|_| Error::Conflict)?;
    system::remove_all(&directory.join("draft"))?;
    let private = std::os::unix::fs::PermissionsExt::from_mode(0o700);
    let scratch = tempfile::Builder::new()
        .prefix("draft")
        .rand_bytes(0)
        .permissions(private)
        .tempdir_in(&directory)
        .map_err(at(&directory))?;
    let (draft, public) = (scratch.path().join(PUBLIC), directory.join(PUBLIC));
    [&draft, &public].into_iter().try_for_each(|each| system::own_directory(each, 0o755))?;
    let loaders = LOADERS.map(|name| (name, image.ipxe.join(name), "install ipxe, or use --ipxe"));
    for (name, source, remedy) in
        [(KERNEL, image.kernel.clone(), "name a kernel with --kernel")].into_iter().chain(loaders)
    {
        if !source.is_file() {
            return Err(Refusal::Missing(source, remedy).into());
        }
        system::write(&draft.join(name), &fs::read(&source).map_err(at(&source))?, 0o644)?;
    }
    system::write(&draft.join(SCRIPT), script.as_bytes(), 0o644)?;
    let id = initramfs::build(image, &settings, &state.join("key"), scratch.path(), &draft.join(INITRAMFS))?;
    rustix::fs::renameat_with(CWD, &draft, CWD, &public, RenameFlags::EXCHANGE).map_err(at(&public))?;
    system::write(&directory.join(CONFIG), config.as_bytes(), 0o644)?;
    client.update(|netboot: &mut Netboot| {
        (netboot.network, netboot.image, netboot.gateway) =
            (Some(network), id.clone(), image.gateway.map(Into::into));
        Ok(directory.clone())
    })
}

fn dnsmasq_config(directory: &str, address: IpAddr, network: Network) -> String {
    let ([base, mask], [bios, uefi]) = ([network.base, network.mask].map(Ipv4Addr::from), LOADERS);
    format!(
        "# Written by `ssi netboot init`. No DNS, and DHCP only for the admitted machines.
port=0
listen-address={address}
except-interface=lo
bind-interfaces
dhcp-range={base},static,{mask},infinite
dhcp-hostsfile={directory}/{HOSTS}
dhcp-ignore=tag:!known
dhcp-option=option:router
leasefile-ro
enable-tftp
tftp-root={directory}/{PUBLIC}
dhcp-userclass=set:ipxe,iPXE
dhcp-match=set:bios,option:client-arch,0
dhcp-boot=tag:!ipxe,tag:bios,{bios}
dhcp-boot=tag:!ipxe,tag:!bios,{uefi}
dhcp-boot=tag:ipxe,http://{address}:{HTTP_PORT}/{SCRIPT}
"
    )
}

/// The kernel passes the parameters that it does not know to /init, as variables.
fn ipxe_script(append: &str) -> String {
    let own = "ssi_mac=${netX/mac} ssi_address=${netX/ip} ssi_server=${netX/dhcp-server}";
    format!(
        "#!ipxe\nkernel {KERNEL} initrd={INITRAMFS} panic=10 {own} {append} && initrd {INITRAMFS} && boot ||\nsleep 10\nreboot\n"
    )
}
