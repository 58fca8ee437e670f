//! Makes the enum of subcommands and its dispatch from one table.

/// Defines `CliCommand`. The table starts with `|dir|`, which names the value of `--dir`. Each entry is a variant as clap takes
/// it, in one of three forms:
///
/// - `Name(Arguments),` finds the node and calls `run(self, &admin::SocketPaths)`, which may fail with a boxed error. The help
///   text is the comment of `Arguments`. This is the form for a command that another crate defines.
/// - `Name(Arguments) => run(dir),` calls `run` with the given arguments.
/// - `Name(Arguments) => run(dir) only_prints,` also lets SIGPIPE end the process, for a command that needs no cleanup.
macro_rules! commands {
    (|$dir:ident| $(
        $(#[$($attribute:tt)*])*
        $name:ident($arguments:ty) $(=> run($($argument:expr),*) $($flag:ident)?)?,
    )*) => {
        /// The subcommands of `ssi`.
        #[derive(Debug, clap::Subcommand)]
        #[allow(missing_docs, reason = "an entry may leave its help text to its arguments")]
        pub enum CliCommand {
            $($(#[$($attribute)*])* $name($arguments),)*
        }

        impl CliCommand {
            fn run(self, $dir: Option<&std::path::Path>) -> $crate::cli::commands::CommandResult {
                match self {
                    $(Self::$name(command) => $crate::cli::table::commands!(@run command, $dir $(, ($($argument),*))?),)*
                }
            }

            fn only_prints(&self) -> bool {
                match self {
                    $(Self::$name(_) => $crate::cli::table::commands!(@flag $($($flag)?)?),)*
                }
            }
        }
    };
    (@run $command:ident, $dir:ident) => {
        $command.run(&::admin::SocketPaths::find($dir)?).map_err($crate::Error::from)
    };
    (@run $command:ident, $dir:ident, ($($argument:expr),*)) => { $command.run($($argument),*) };
    (@flag) => { false };
    (@flag only_prints) => { true };
}

pub(super) use commands;
