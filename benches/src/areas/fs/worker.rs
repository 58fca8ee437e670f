//! One process of a filesystem workload. It prints `ready`, waits for the end of its input, works, and prints a line.
//!
//! | arguments | work | prints |
//! |---|---|---|
//! | `write FILE SIZE COUNT RANK RANKS` | opens, writes every RANKSth record, fsyncs, closes | start and end, seconds |
//! | `read FILE SIZE COUNT RANK RANKS` | reads those records and checks their labels | the same |
//! | `timed-write` or `timed-read ..` | as `write` and `read` | processor time, nanoseconds |
//! | `create`, `verify`, `stat` or `unlink PREFIX COUNT SIZE` | that, on numbered files | the same |
//! | `fill PREFIX COUNT SIZE MILLIS` | as `create`, for at most that long | their count, start and end |
//! | `write-open` or `read-open PREFIX COUNT SIZE` | opens all the files, and goes through them by turns | start and end |
//! | `probe PREFIX COUNT FILES SEED` | `stat` of COUNT of the numbered files, at random | start and end |
//! | `shuffled PREFIX COUNT SIZE` | reads the files in a random order | start and end |
//! | `create-synced PREFIX MILLIS` | creates empty files for so long, and syncs each | start and end |
//! | `shell WORD..` | runs the script | start and end |
//! | `commit FILE COUNT` | 4 KiB overwrites, each with fsync | the same |
//! | `stall DIRECTORY ID SECONDS` | rounds of synced writes to a private and a shared file, and a create | the longest round, seconds |
//! | `random FILE COUNT` | 4 KiB reads with O_DIRECT | median latency, microseconds |

use crate::Error;
use crate::areas::cluster::ran_ns;
use rustix::time::{ClockId, clock_gettime};
use std::fs::{self, File};
use std::os::unix::fs::{FileExt, OpenOptionsExt};

/// Runs the work that `words` name.
pub fn run(words: &[&str]) -> Result<(), Error> {
    let [verb, path, numbers @ ..] = words else { return Err("fs-worker VERB PATH NUMBER..".into()) };
    let numbers = if *verb == "shell" { &[] } else { numbers };
    let numbers: Vec<u64> = numbers.iter().map(|word| word.parse()).collect::<Result<_, _>>()?;
    let names = |count| (0..count).map(|file: u64| format!("{path}{file}"));
    let contents = |name: &str, size: u64| {
        let mut bytes = name.as_bytes().repeat((size as usize).div_ceil(name.len()));
        bytes.truncate(size as usize);
        bytes
    };
    let sync_directory =
        || File::open(path.rsplit_once('/').map_or(".", |(directory, _)| directory))?.sync_all();
    println!("ready");
    std::io::read_to_string(std::io::stdin())?;
    let start = now();
    match (*verb, numbers.as_slice()) {
        ("write" | "read" | "timed-write" | "timed-read", &[size, count, rank, ranks]) => {
            let offsets = (0..count).map(|record| (record * ranks + rank) * size);
            let mut record = vec![0xa5; usize::try_from(size)?];
            let before = ran_ns(0);
            if verb.ends_with("write") {
                write(path, &mut record, offsets)?
            } else {
                read(path, &mut record, offsets)?
            }
            if verb.starts_with("timed-") {
                println!("{}", ran_ns(0) - before);
                return Ok(());
            }
        }
        ("create", &[count, size]) => {
            names(count).try_for_each(|name| fs::write(&name, contents(&name, size)))?;
            sync_directory()?
        }
        ("fill", &[count, size, millis]) => {
            let mut names = names(count).take_while(|_| now() < start + millis as f64 / 1e3);
            let write =
                |count: u64, name: String| fs::write(&name, contents(&name, size)).map(|()| count + 1);
            let count = names.try_fold(0, write)?;
            sync_directory()?;
            print!("{count} ")
        }
        ("create-synced", &[millis]) => {
            let mut names = names(u64::MAX).take_while(|_| now() < start + millis as f64 / 1e3);
            names.try_for_each(|name| File::create(name)?.sync_all())?
        }
        ("shuffled", &[count, size]) => {
            let (mut names, mut prng) = (Vec::from_iter(names(count)), base::Prng::new(1));
            names.sort_by_cached_key(|_| prng.next_u64());
            for name in names {
                let data = fs::read(&name)?;
                if data.len() as u64 != size || !data.starts_with(name.as_bytes()) {
                    return Err(format!("{name}: wrong data").into());
                }
            }
        }
        ("verify", &[count, size]) => {
            for name in names(count) {
                if fs::read(&name)? != contents(&name, size) {
                    return Err(format!("{name}: wrong data").into());
                }
            }
        }
        ("write-open" | "read-open", &[count, size]) => by_turns(names(count), size, *verb == "write-open")?,
        ("stat", &[count, _]) => names(count).try_for_each(|name| fs::metadata(name).map(drop))?,
        ("probe", &[count, files, seed]) => {
            let mut prng = base::Prng::new(seed);
            (0..count).try_for_each(|_| fs::metadata(format!("{path}{}", prng.below(files))).map(drop))?
        }
        ("unlink", &[count, _]) => {
            names(count).try_for_each(fs::remove_file)?;
            sync_directory()?
        }
        ("shell", []) => {
            let script = words[1..].join(" ");
            if !std::process::Command::new("sh").args(["-c", &script]).status()?.success() {
                return Err(format!("{script} failed").into());
            }
        }
        ("commit", &[count]) => {
            let file = File::options().write(true).open(path)?;
            for block in 0..count {
                file.write_all_at(&[1; 4096], (block + 16) * 4096).and_then(|()| file.sync_all())?;
            }
        }
        ("stall", &[id, seconds]) => return stall(path, id, seconds).map(|longest| println!("{longest}")),
        ("random", &[count]) => return random(path, count).map(|median| println!("{median}")),
        _ => return Err(format!("no workload {words:?}").into()),
    }
    println!("{start} {}", now());
    Ok(())
}

/// Seconds on a clock that all nodes of one machine share.
fn now() -> f64 {
    let time = clock_gettime(ClockId::Monotonic);
    time.tv_sec as f64 + time.tv_nsec as f64 / 1e9
}

/// The marker that the record at `offset` begins and ends with, which readers verify.
fn label(offset: u64) -> [u8; 8] {
    (!offset).to_le_bytes()
}

fn write(path: &str, record: &mut [u8], offsets: impl Iterator<Item = u64>) -> Result<(), Error> {
    let file = File::options().write(true).create(true).truncate(false).open(path)?;
    for offset in offsets {
        *record.first_chunk_mut().ok_or("the record is too short")? = label(offset);
        *record.last_chunk_mut().ok_or("the record is too short")? = label(offset);
        file.write_all_at(record, offset)?;
    }
    Ok(file.sync_all()?)
}

fn read(path: &str, record: &mut [u8], offsets: impl Iterator<Item = u64>) -> Result<(), Error> {
    let file = File::open(path)?;
    for offset in offsets {
        file.read_exact_at(record, offset)?;
        if !record.starts_with(&label(offset)) || !record.ends_with(&label(offset)) {
            return Err(format!("{path}: wrong data at offset {offset}").into());
        }
    }
    Ok(())
}

/// Keeps all the files open, and writes or reads 128 KiB of each in turn.
fn by_turns(names: impl Iterator<Item = String>, size: u64, writes: bool) -> Result<(), Error> {
    let open = |name| File::options().read(true).write(writes).create(writes).truncate(false).open(name);
    let (files, mut record) = (names.map(open).collect::<Result<Vec<_>, _>>()?, vec![0xa5; 128 << 10]);
    for offset in (0..size).step_by(record.len()) {
        for (number, file) in (0..).zip(&files) {
            if writes {
                record[..8].copy_from_slice(&label(offset + number));
                file.write_all_at(&record, offset)?;
            } else {
                file.read_exact_at(&mut record, offset)?;
                if !record.starts_with(&label(offset + number)) {
                    return Err(format!("file {number}: wrong data at offset {offset}").into());
                }
            }
        }
    }
    Ok(())
}

fn stall(directory: &str, id: u64, seconds: u64) -> Result<f64, Error> {
    let open = |name: String| {
        File::options().write(true).create(true).truncate(false).open(format!("{directory}/{name}"))
    };
    let (files, end, mut longest) =
        ([open(format!("own{id}"))?, open("shared".into())?], now() + seconds as f64, 0f64);
    for round in (0..).take_while(|_| now() < end) {
        let start = now();
        for file in &files {
            file.write_all_at(&[1; 65_536], (round % 8) << 20 | id << 16).and_then(|()| file.sync_all())?;
        }
        open(format!("new{id}-{round}"))?;
        longest = longest.max(now() - start);
    }
    Ok(longest)
}

fn random(path: &str, count: u64) -> Result<f64, Error> {
    #[repr(align(4096))]
    struct AlignedPage([u8; 4096]);
    let file = File::options().read(true).custom_flags(libc::O_DIRECT).open(path)?;
    let pages = file.metadata()?.len() / 4096;
    let (mut page, mut prng, mut times) = (AlignedPage([0; 4096]), base::Prng::new(1), Vec::new());
    for _ in 0..count {
        let start = now();
        file.read_exact_at(&mut page.0, prng.below(pages) * 4096)?;
        times.push((now() - start) * 1e6);
    }
    Ok(ssi_benches::MedianAndRange::of(&times).ok_or("no reads")?.median)
}
