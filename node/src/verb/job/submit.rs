//! `ssi job submit`: queues a script, as qsub does.

use crate::verb::{Outcome, print_json, view};
use crate::{Error, note, say};
use admin::Place;
use batch::script::Script;
use clap::Args;
use launcher::hosts::Resolver;
use std::path::{Path, PathBuf};

/// Options override the script's #PBS lines.
#[derive(Debug, Args)]
pub struct Submit {
    /// The job's name [default: the script's].
    #[arg(short = 'N', long)]
    name: Option<String>,
    /// nodes=N:ppn=P, select=N:ncpus=C:mpiprocs=P, walltime=H:MM:SS [default: one core].
    #[arg(short = 'l', long, value_name = "LIST")]
    resources: Vec<String>,
    /// File or directory for stdout [default: NAME.oNUMBER here].
    #[arg(short, long, value_name = "PATH")]
    output: Option<String>,
    /// File or directory for stderr [default: NAME.eNUMBER here].
    #[arg(short, long, value_name = "PATH")]
    error: Option<String>,
    /// Write both streams to stdout's file (oe) or to stderr's (eo).
    #[arg(short, long, value_name = "HOW")]
    join: Option<String>,
    /// Pass on the whole environment.
    #[arg(short = 'V', long)]
    export_all: bool,
    /// Set or pass on these variables: A=1,B.
    #[arg(short, long, value_name = "LIST")]
    variables: Vec<String>,
    /// Print the id as JSON.
    #[arg(long)]
    json: bool,
    /// The script, or - for standard input.
    script: PathBuf,
}

impl Submit {
    /// Queues the job and prints its id.
    pub fn run(self, dir: Option<&Path>) -> Outcome {
        let place = Place::find(dir)?;
        let (table, local) = view(&place)?;
        let resolver = Resolver::new(&table, base::NodeId(local));
        let script = if self.script == Path::new("-") {
            Script::read("STDIN", std::io::stdin(), resolver)
        } else {
            let file = std::fs::File::open(&self.script)
                .map_err(|source| Error::File { path: self.script.clone(), source })?;
            Script::read(&self.script.to_string_lossy(), file, resolver)
        };
        let mut script = script.map_err(Error::said)?;
        let export_all = self.export_all.then(String::new);
        for (letter, values) in [
            ('N', self.name.as_slice()),
            ('l', &self.resources),
            ('o', self.output.as_slice()),
            ('e', self.error.as_slice()),
            ('j', self.join.as_slice()),
            ('V', export_all.as_slice()),
            ('v', &self.variables),
        ] {
            values.iter().try_for_each(|value| script.option(letter, value)).map_err(Error::said)?;
        }
        for warning in &script.warnings {
            note!("ssi: warning: {warning}");
        }
        let directory = std::env::current_dir().map_err(Error::step("find the working directory"))?;
        // Reading the umask changes it, but this command creates no file.
        let umask = rustix::process::umask(rustix::fs::Mode::RWXO).bits();
        let mut submission =
            script.finish(&directory, &crate::view_env::inherited(&place), umask).map_err(Error::said)?;
        submission
            .payload
            .env
            .splice(..0, crate::view_env::MPIRUN.map(|(name, value)| format!("{name}={value}").into_bytes()));
        let id = batch::Client::connect(&place.admin_socket())
            .and_then(|mut queue| queue.submit(submission))
            .map_err(Error::said)?;
        if self.json {
            return print_json(&serde_json::json!({ "id": id.to_string() }));
        }
        say!("{id}")?;
        Ok(0)
    }
}
