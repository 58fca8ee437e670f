//! One binary: `ssi`, `ssid`, `ssi-init` and the user commands, by the name it is called with.

use node::quick;
use node::verb::dlm_tool;
use node::verb::tracer::Tool;
use std::ffi::OsString;
use std::process::ExitCode;

fn main() -> ExitCode {
    let arguments: Vec<OsString> = std::env::args_os().collect();
    if let Some(code) = quick::main(&arguments) {
        return code.into();
    }
    if arguments.first().is_some_and(|name| name == launcher::agent::NAME) {
        return launcher::agent::main(&arguments).into();
    }
    if arguments.first().is_some_and(|name| name == batch::runner::NAME) {
        return batch::runner::main().into();
    }
    if let Some(tool) = Tool::called(&arguments) {
        return quick::ended(tool.name, tool.run(arguments)).into();
    }
    if dlm_tool::is_called(&arguments) {
        return quick::ended(dlm_tool::NAME, dlm_tool::run(arguments)).into();
    }
    let name = node::cli::called_as(&arguments);
    quick::ended(&name, node::cli::Cli::read(node::cli::normalize(arguments)).run()).into()
}
