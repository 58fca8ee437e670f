use super::*;
use crate::ost::disk::IoBackend;
use crate::ost::ring::Ring;
use base::Prng;
use rustix::io::Errno;
use std::fs::File;

const LENGTH_MAX: u64 = 12 * BLOCK;

fn load(data: &[u8], checksums: &[u8], disk: &Arc<DiskIo>) -> Object {
    let [data, checksums] = [data, checksums].map(|bytes| {
        let file = File::from(rustix::fs::memfd_create("object", rustix::fs::MemfdFlags::CLOEXEC).unwrap());
        file.write_fully(0, bytes).unwrap();
        Arc::new(file) as SharedFile
    });
    Object::load(data, checksums, disk.clone()).unwrap()
}

fn contents(file: &SharedFile) -> Vec<u8> {
    let mut bytes = vec![0; file.stat().unwrap().length as usize];
    file.read_fully(0, &mut bytes).unwrap();
    bytes
}

/// As a client reads: `None` on any mismatch.
async fn read(object: &Object, range: Range<u64>) -> Option<Vec<u8>> {
    let data = object.read(range.clone(), Buffer::heap(2 * LENGTH_MAX as usize), Caching::Keep).await.ok()?;
    let bytes = data.buffer[data.range].to_vec();
    (checksum::of_range(range.start, &bytes) == data.checksums).then_some(bytes)
}

async fn write(object: &Object, offset: u64, bytes: Vec<u8>) -> Result<(), ObjectError> {
    object
        .write(
            offset,
            bytes.clone().into(),
            checksum::of_range(offset, &bytes),
            ChangeOrder::default(),
            Caching::Keep,
        )
        .await
}

/// A file after a power cut: its length and each unit come from any state since its last sync.
fn mix(states: &[[Vec<u8>; 2]], file: usize, unit: usize, random: &mut Prng) -> Vec<u8> {
    let mut pick = || &states[random.below(states.len() as u64) as usize][file];
    let mut bytes = vec![0; pick().len()];
    for (index, chunk) in bytes.chunks_mut(unit).enumerate() {
        let source = pick().get(index * unit..).unwrap_or_default();
        let length = source.len().min(chunk.len());
        chunk[..length].copy_from_slice(&source[..length]);
    }
    bytes
}

async fn run_with_power_cuts(seed: u64, disk: &Arc<DiskIo>) {
    let (mut random, mut model) = (Prng::new(seed), Vec::new());
    let object = load(&[], &[], disk);
    let (mut states, mut syncing) = (vec![[Vec::new(), Vec::new()]], None);
    for step in 1..=40u8 {
        let (a, b) = (random.below(LENGTH_MAX) as usize, random.below(3 * BLOCK) as usize + 1);
        let start = if random.below(3) == 0 { model.len().min(LENGTH_MAX as usize) } else { a };
        match random.below(8) {
            0..3 => {
                model.resize(model.len().max(start + b), 0);
                model[start..start + b].fill(step);
                write(&object, start as u64, vec![step; b]).await.unwrap();
            }
            3 => {
                model.resize(a, 0);
                object.truncate(a as u64).await.unwrap();
            }
            4 => {
                model.iter_mut().skip(a).take(b).for_each(|byte| *byte = 0);
                object.allocate(AllocateMode::PunchHole, a as u64..(a + b) as u64).await.unwrap();
            }
            _ => match syncing.take() {
                None => syncing = Some((object.begin_sync().await.unwrap(), states.len() - 1)),
                Some((snapshot, older)) => {
                    states.drain(..older);
                    object.end_sync(snapshot, Ok(()), a % 2 == 0).await.unwrap();
                }
            },
        }
        let expected = &model[a.min(model.len())..(a + b).min(model.len())];
        assert!(
            read(&object, a as u64..(a + b) as u64).await.as_deref() == Some(expected),
            "seed {seed}, step {step}"
        );
        states.push([contents(&object.data), contents(&object.checksums)]);

        let (data, mut checksums) =
            (mix(&states, 0, BLOCK as usize, &mut random), mix(&states, 1, 4, &mut random));
        // Use the newest header, the worst case: no header that can be on disk marks fewer blocks as in doubt.
        checksums.resize(checksums.len().max(HEADER_BYTES), 0);
        checksums[..HEADER_BYTES].copy_from_slice(&read_header(&*object.checksums).unwrap().encode());
        let survivor = load(&data, &checksums, disk);
        loop {
            assert!(
                read(&survivor, 0..2 * LENGTH_MAX).await.as_ref() == Some(&data),
                "power cut: seed {seed}, step {step}"
            );
            if survivor.recover_step().await.unwrap().is_none() {
                break;
            }
        }
    }
}

#[tokio::test]
async fn a_power_cut_at_any_step_causes_no_checksum_error() {
    for seed in 0..100 {
        run_with_power_cuts(seed, &DiskIo::new(IoBackend::Memory)).await;
    }
}

#[tokio::test]
async fn the_thread_pool_and_io_uring_behave_alike() {
    run_with_power_cuts(1, &DiskIo::new(IoBackend::Threads)).await;
    match Ring::new() {
        Ok(ring) => run_with_power_cuts(1, &DiskIo::new(IoBackend::Ring(ring))).await,
        Err(_) => println!("skipped: this kernel does not allow io_uring"),
    }
}

#[tokio::test]
async fn recovery_does_not_hide_damage_to_synced_bytes() {
    let disk = DiskIo::new(IoBackend::Memory);
    let object = load(&[], &[], &disk);
    write(&object, 0, vec![1; 10_000]).await.unwrap();
    object.end_sync(object.begin_sync().await.unwrap(), Ok(()), false).await.unwrap();
    write(&object, 10_000, vec![2; 5_000]).await.unwrap();
    write(&object, 5, vec![3]).await.unwrap();
    for offset in [5_000, 9_999] {
        let mut data = contents(&object.data);
        data[offset as usize] ^= 1;
        let survivor = load(&data, &contents(&object.checksums), &disk);
        while survivor.recover_step().await.unwrap().is_some() {}
        assert_eq!(read(&survivor, 0..15_000).await, None);
        assert_eq!(read(&survivor, offset..offset + 1).await, None);
        assert_eq!(write(&survivor, offset - 1, vec![4]).await, Err(ObjectError::Corrupt(offset / BLOCK)));
    }
    let short = load(&contents(&object.data)[..BLOCK as usize], &contents(&object.checksums), &disk);
    assert_eq!(read(&short, BLOCK..BLOCK + 1).await, None);
}

#[tokio::test]
async fn a_failed_background_sync_fails_the_next_fsync() {
    let object = load(b"x", &[], &DiskIo::new(IoBackend::Memory));
    for result in [Err(Errno::IO.into()), Ok(())] {
        assert_eq!(
            object.end_sync(object.begin_sync().await.unwrap(), result, true).await,
            Err(Errno::IO.into())
        );
    }
}

#[tokio::test]
async fn a_sync_makes_the_time_of_an_overwrite_durable() {
    let (disk, time) = (DiskIo::new(IoBackend::Memory), now_ns() + 86_400_000_000_000);
    let object = load(b"old", &[], &disk);
    object
        .write(
            0,
            b"new"[..].into(),
            checksum::of_range(0, b"new"),
            ChangeOrder { time, sequence: 7 },
            Caching::Keep,
        )
        .await
        .unwrap();
    object.end_sync(object.begin_sync().await.unwrap(), Ok(()), true).await.unwrap();
    let survivor = load(&contents(&object.data), &contents(&object.checksums), &disk);
    assert_eq!((survivor.stat(0).await.unwrap().mtime, survivor.stamp().sequence), (time, 7));
}

#[tokio::test]
async fn repairing_a_copy_that_was_cut_short_restores_its_holes_and_hides_no_loss() {
    let (disk, block) = (DiskIo::new(IoBackend::Memory), |byte| vec![byte; BLOCK as usize]);
    let object = load(&[], &[], &disk);
    for at in [0, 2, 5] {
        write(&object, at * BLOCK, block(7)).await.unwrap();
    }
    object.end_sync(object.begin_sync().await.unwrap(), Ok(()), false).await.unwrap();
    let short = load(&block(7), &contents(&object.checksums), &disk);
    short.restore(2 * BLOCK, block(7).into(), checksum::of_range(0, &block(7)), 1, true).await.unwrap();
    assert_eq!(read(&short, 2 * BLOCK..5 * BLOCK).await, Some([block(7), block(0), block(0)].concat()));
    assert_eq!(read(&short, 5 * BLOCK..6 * BLOCK).await, None);
}

#[tokio::test]
async fn concurrent_writes_that_share_blocks_keep_their_checksums() {
    let disk = DiskIo::new(IoBackend::Threads);
    for seed in 0..40 {
        let (mut random, object) = (Prng::new(seed), load(&[], &[], &disk));
        let length = 1 + random.below(2 * BLOCK);
        for pass in [1, 101] {
            let mut records = Vec::from_iter(0..12u8);
            records.sort_by_cached_key(|_| random.below(99));
            let bytes = |record: u8| vec![pass + record; length as usize];
            let writes =
                records.iter().map(|&record| write(&object, u64::from(record) * length, bytes(record)));
            futures_util::future::try_join_all(writes).await.unwrap();
            assert!(
                read(&object, 0..12 * length).await == Some((0..12).flat_map(bytes).collect()),
                "seed {seed}"
            );
            object.end_sync(object.begin_sync().await.unwrap(), Ok(()), true).await.unwrap();
        }
    }
}

#[tokio::test]
async fn a_write_that_is_cancelled_in_the_queue_is_not_applied() {
    use futures_util::FutureExt;
    let object = load(&[], &[], &DiskIo::new(IoBackend::Memory));
    let reader = object.state.read().await;
    assert!(write(&object, BLOCK, vec![1]).now_or_never().is_none());
    drop(reader);
    write(&object, 0, vec![2]).await.unwrap();
    assert_eq!(contents(&object.data), [2]);
}
