//! The debug information that installs leave out, filed by build id, where gdb and Rust's backtraces look for it.

use std::fs;
use std::path::Path;

use super::COMPRESS_TIMEOUT;
use crate::error::Error;
use crate::install;
use crate::run::Cmd;

/// Writes the debug information of the programs and libraries in `built` below `usr`, which stands for /usr.
pub fn extract(built: &Path, usr: &Path) -> Result<(), Error> {
    for (name, _) in install::PROGRAMS.into_iter().chain(install::LIBRARIES) {
        let binary = built.join(name);
        let id = build_id(&binary)?;
        let directory = usr.join("lib/debug/.build-id").join(&id[..2]);
        fs::create_dir_all(&directory).map_err(Error::io(format!("make {}", directory.display())))?;
        Cmd::line("objcopy --only-keep-debug --compress-debug-sections")
            .args([binary, directory.join(format!("{}.debug", &id[2..]))])
            .timeout(COMPRESS_TIMEOUT)
            .checked()?;
    }
    Ok(())
}

fn build_id(binary: &Path) -> Result<String, Error> {
    let notes = Cmd::line("readelf --notes").args([binary]).env("LC_ALL", "C").checked()?.text();
    let id = notes.lines().find_map(|line| line.split_once("Build ID: ")).map(|(_, id)| id.trim().to_owned());
    let why = format!("{} has no build id; link it with --build-id", binary.display());
    id.filter(|id| id.len() > 2).ok_or_else(|| Error::check(why, notes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_debug_sections_that_an_install_lacks_are_filed_under_its_build_id() {
        let dir = tempfile::tempdir().unwrap();
        let (built, usr) = (install::tests::stand_in_build(dir.path()), dir.path().join("usr"));
        install::install(&built, &usr).unwrap();
        extract(&built, &usr).unwrap();
        let has_debug_sections = |file: &Path| {
            Cmd::line("readelf --sections").args([file]).checked().unwrap().text().contains(".debug_info")
        };
        for (_, installed) in install::PROGRAMS.into_iter().chain(install::LIBRARIES) {
            let id = build_id(&usr.join(installed)).unwrap();
            let debug = usr.join(format!("lib/debug/.build-id/{}/{}.debug", &id[..2], &id[2..]));
            assert!(!has_debug_sections(&usr.join(installed)) && has_debug_sections(&debug), "{installed}");
        }
    }
}
