//! What the mounts find in procfs about the simulated threads.

use crate::mount::ProcessAccess;
use futures_util::future::BoxFuture;
use std::io::Write;
use std::path::PathBuf;
use std::sync::Arc;

struct Procfs(PathBuf);

impl ProcessAccess for Procfs {
    fn procfs(&self) -> PathBuf {
        self.0.clone()
    }

    fn make_visible(&self, _: base::Pid) -> BoxFuture<'_, bool> {
        Box::pin(async { true })
    }
}

/// A procfs with these files. All runs share it, among the build's files, because a run ends without cleaning up.
pub fn with(files: &[(&str, &str)]) -> Arc<dyn ProcessAccess> {
    let top = std::env::current_exe().unwrap().with_file_name("simulated-procfs");
    for (path, text) in files {
        std::fs::create_dir_all(top.join(path).parent().unwrap()).unwrap();
        let file = std::fs::File::options().write(true).create(true).truncate(false).open(top.join(path));
        file.unwrap().write_all(text.as_bytes()).unwrap();
    }
    Arc::new(Procfs(top))
}
