//! The PMIx namespaces of a job's worlds, and the numbers that Open MPI derives from them.

/// A world's PMIx namespace. Open MPI 5 takes the part before `@` as the job and the rest as the number of the world.
pub fn namespace(job: u64, world: u32) -> String {
    if world == 0 { format!("ssi-{job}") } else { format!("ssi-{job}@{world}") }
}

/// The inverse of [`namespace`].
pub fn world_of(job: u64, name: &str) -> Option<u32> {
    let world = name.split_once('@').map_or(Some(0), |(_, world)| world.parse().ok())?;
    (namespace(job, world) == name).then_some(world)
}

/// Jenkins's one-at-a-time hash.
fn hash(text: &str) -> u32 {
    let mix = |hash: u32, byte: u8| {
        let hash = hash.wrapping_add(byte.into()).wrapping_mul(1 + (1 << 10));
        hash ^ hash >> 6
    };
    let hash = text.bytes().fold(0, mix).wrapping_mul(1 + (1 << 3));
    (hash ^ hash >> 11).wrapping_mul(1 + (1 << 15))
}

/// If `key` is the lookup key of an MPI_Comm_connect to a port that none of this job's `worlds` can have opened, returns that port.
///
/// Open MPI's ports are `ID.RANK:TAG`, with an ID that is hashed from the namespace. One of another form is taken to be ours.
pub fn foreign_port(job: u64, mut worlds: impl Iterator<Item = u32>, key: &str) -> Option<&str> {
    let port = key.strip_suffix(":accept")?;
    let Some((owner, _)) = port.split_once(':') else { return Some(port) };
    let id: u32 = owner.split_once('.')?.0.parse().ok()?;
    let family = hash(&namespace(job, 0));
    let in_version_4 = |world| hash(&namespace(job, world)) & !0x8000;
    let in_version_5 = |world| (family ^ family >> 16) << 16 | world;
    (!worlds.any(|world| id == in_version_4(world) || id == in_version_5(world))).then_some(port)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_our_own_namespaces_name_a_world() {
        let worlds = ["ssi-7", "ssi-7@12", "ssi-8@1", "ssi-7@", "ssi-7@0"].map(|name| world_of(7, name));
        assert_eq!(worlds, [Some(0), Some(12), None, None, None]);
    }
}
