//! The name service of a job (MPI_Publish_name). It needs no barrier, so `ssirun` keeps the only copy.

use super::line::Line;
use std::collections::HashMap;

const NAMES_MAX: usize = 65_536;

/// The published port of each service name.
#[derive(Debug, Default)]
pub(crate) struct ServiceNameTable(HashMap<String, String>);

impl ServiceNameTable {
    /// The reply to a publish, unpublish or lookup request, or what is wrong with it.
    pub fn serve(&mut self, request: &str) -> Result<String, String> {
        let line = Line::parse(request.as_bytes())?;
        let service = line.need("service")?;
        let verb = line.command.trim_end_matches("_name");
        let outcome = match verb {
            "publish" if self.0.contains_key(service) => Err("already_published"),
            "publish" if self.0.len() >= NAMES_MAX => Err("too_many_names"),
            "publish" => {
                self.0.insert(service.into(), line.need("port")?.into());
                Ok(String::new())
            }
            "unpublish" => self.0.remove(service).map(|_| String::new()).ok_or("service_not_found"),
            _ => self.0.get(service).map(|port| format!(" port={port}")).ok_or("service_not_found"),
        };
        Ok(match outcome {
            Ok(fields) => format!("cmd={verb}_result rc=0 msg=success{fields}\n"),
            Err(why) => format!("cmd={verb}_result rc=-1 msg={why}\n"),
        })
    }
}
