//! Renders man pages, with the closing paragraphs of a help text as the standard sections.

use super::examples::{EXAMPLES, EXIT_CODE};
use clap::Command;
use clap_mangen::Man;
use clap_mangen::roff::{Roff, roman};
use std::io;
use std::path::Path;

/// Writes the pages of a command and its visible subcommands.
pub fn write(command: Command, directory: &Path) -> io::Result<()> {
    let mut command = command.disable_help_subcommand(true);
    command.build();
    write_built(&command, directory)
}

fn write_built(command: &Command, directory: &Path) -> io::Result<()> {
    let man = Man::new(command.clone().after_help(None).after_long_help(None));
    let mut page = Vec::new();
    if command.get_name() == "ssi" {
        man.render_title(&mut page)?;
        man.render_name_section(&mut page)?;
        man.render_synopsis_section(&mut page)?;
        man.render_description_section(&mut page)?;
        grouped_commands(command).to_writer(&mut page)?;
        man.render_options_section(&mut page)?;
        man.render_version_section(&mut page)?;
    } else {
        man.render(&mut page)?;
    }
    if let Some(text) = command.get_after_long_help().or(command.get_after_help()) {
        sections(&text.to_string()).to_writer(&mut page)?;
    }
    std::fs::write(directory.join(man.get_filename()), page)?;
    let mut visible = command.get_subcommands().filter(|command| !command.is_hide_set());
    visible.try_for_each(|command| write_built(command, directory))
}

fn grouped_commands(ssi: &Command) -> Roff {
    let mut roff = Roff::new();
    roff.control("SH", ["COMMANDS"]);
    for (title, commands) in super::groups::of(ssi) {
        roff.control("SS", [title]);
        for (name, summary) in commands {
            roff.control("TP", []).text([roman(format!("ssi-{name}(1)"))]).text([roman(summary)]);
        }
    }
    roff
}

fn sections(text: &str) -> Roff {
    let mut roff = Roff::new();
    let mut current = "";
    for paragraph in text.split("\n\n") {
        let (title, body) = match (paragraph.strip_prefix(EXAMPLES), paragraph.strip_prefix(EXIT_CODE)) {
            (Some(body), _) => ("EXAMPLES", body),
            (_, Some(body)) => ("EXIT STATUS", body),
            _ => ("NOTES", paragraph),
        };
        if std::mem::replace(&mut current, title) == title {
            roff.control("PP", []);
        } else {
            roff.control("SH", [title]);
        }
        for line in body.trim().lines() {
            roff.text([roman(line.trim())]).control("br", []);
        }
    }
    roff
}

#[cfg(test)]
mod tests {
    #[test]
    fn main_pages_have_examples_and_exit_codes() {
        let directory = tempfile::tempdir().unwrap();
        crate::cli::ManArgs { directory: directory.path().into() }.run().unwrap();
        for name in ["ssi.1", "onnode.1", "ssi-lock.1", "ssi-cluster.1"] {
            let page = std::fs::read_to_string(directory.path().join(name)).unwrap();
            for section in [".SH EXAMPLES\n", ".SH \"EXIT STATUS\"\n"] {
                assert_eq!(page.matches(section).count(), 1, "{name}: {page}");
            }
        }
        let page = std::fs::read_to_string(directory.path().join("ssi-slurm-sbatch.1")).unwrap();
        assert!(page.contains("ntasks"), "{page}");
        assert!(directory.path().join("ssi-cluster-up.1").exists());
        let page = std::fs::read_to_string(directory.path().join("ssi.1")).unwrap();
        assert!(page.contains(".SH COMMANDS\n.SS \"Running jobs\"\n.TP\nssi\\-shell(1)\n"), "{page}");
    }
}
