//! The command line of a standard tool. Pure.
//!
//! Options that are not listed here are refused, since their effect would miss the cluster's accounts.

use super::Refusal;
use clap::{Arg, ArgAction};

/// A tool of shadow-utils.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the tools' names")]
pub enum Tool {
    Useradd,
    Usermod,
    Userdel,
    Groupadd,
    Groupmod,
    Groupdel,
    Passwd,
    Chpasswd,
}

impl Tool {
    /// The program's name.
    pub fn name(self) -> &'static str {
        self.syntax().0
    }

    /// The name, and each option as `LETTER:NAME`, with `=` if it takes a value.
    fn syntax(self) -> (&'static str, &'static str) {
        match self {
            Tool::Useradd => (
                "useradd",
                ":badname b:base-dir= c:comment= d:home-dir= D:defaults e:expiredate= f:inactive= g:gid=
                 G:groups= k:skel= K:key= l:no-log-init m:create-home M:no-create-home N:no-user-group
                 o:non-unique p:password= r:system s:shell= u:uid= U:user-group",
            ),
            Tool::Usermod => (
                "usermod",
                "a:append b:badname c:comment= d:home= e:expiredate= f:inactive= g:gid= G:groups= l:login=
                 L:lock m:move-home o:non-unique p:password= r:remove s:shell= u:uid= U:unlock",
            ),
            Tool::Userdel => ("userdel", "f:force r:remove"),
            Tool::Groupadd => ("groupadd", "f:force g:gid= K:key= o:non-unique r:system U:users="),
            Tool::Groupmod => ("groupmod", "a:append g:gid= n:new-name= o:non-unique U:users="),
            Tool::Groupdel => ("groupdel", "f:force"),
            Tool::Passwd => (
                "passwd",
                "d:delete e:expire i:inactive= k:keep-tokens l:lock n:mindays= q:quiet S:status :stdin
                 u:unlock w:warndays= x:maxdays=",
            ),
            Tool::Chpasswd => ("chpasswd", "c:crypt-method= e:encrypted m:md5 s:sha-rounds="),
        }
    }

    /// True if it may wait for its input, and so can run only once.
    pub fn reads_input(self) -> bool {
        matches!(self, Tool::Passwd | Tool::Chpasswd)
    }
}

/// A tool with its arguments.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Invocation {
    pub(super) tool: Tool,
    /// Each is spelled `-x`, unless it has only a long name.
    pub(super) options: Vec<(String, Option<String>)>,
    /// The user or group.
    pub(super) name: Option<String>,
}

impl Invocation {
    /// Reads the arguments as getopt_long(3) would.
    ///
    /// # Errors
    /// [`Refusal::Usage`].
    pub fn parse(tool: Tool, arguments: &[String]) -> Result<Invocation, Refusal> {
        let known: Vec<_> =
            tool.syntax().1.split_whitespace().filter_map(|each| each.split_once(':')).collect();
        let define = |&(letter, id): &(&str, &'static str)| {
            let option = Arg::new(id).short(letter.chars().next()).long(id.trim_end_matches('='));
            match id.ends_with('=') {
                true => option.action(ArgAction::Append).allow_hyphen_values(true).value_name("VALUE"),
                false => option.action(ArgAction::Count),
            }
        };
        let parser = clap::Command::new(tool.name())
            .no_binary_name(true)
            .infer_long_args(true)
            .disable_help_flag(true);
        let parsed =
            parser.args(known.iter().map(define)).arg(Arg::new("NAME")).try_get_matches_from(arguments);
        let parsed = parsed.map_err(|error| {
            Refusal::Usage(
                tool.name(),
                error.to_string().lines().next().unwrap_or_default().replacen("error: ", "", 1),
            )
        })?;
        let mut options = Vec::new();
        for (letter, id) in known {
            let option = if letter.is_empty() { format!("--{id}") } else { format!("-{letter}") };
            if id.ends_with('=') {
                let values = parsed.get_many::<String>(id).unwrap_or_default();
                options.extend(values.map(|value| (option.clone(), Some(value.clone()))));
            } else if parsed.get_count(id) > 0 {
                options.push((option, None));
            }
        }
        Ok(Invocation { tool, options, name: parsed.get_one("NAME").cloned() })
    }

    /// Its arguments, in a standard form.
    pub fn arguments(&self) -> Vec<&str> {
        let options = self.options.iter().flat_map(|(option, value)| [Some(&**option), value.as_deref()]);
        options.chain([Some("--"), self.name.as_deref()]).flatten().collect()
    }

    /// True if it may change a home directory, for which it must run in a node view.
    pub fn touches_home(&self) -> bool {
        match self.tool {
            Tool::Useradd => self.has(&["-m", "-k"]),
            Tool::Usermod => self.has(&["-m", "-u", "-g"]),
            Tool::Userdel => self.has(&["-r"]),
            _ => false,
        }
    }

    /// The name that it gives to a user.
    pub(super) fn new_user(&self) -> Option<&str> {
        match self.tool {
            Tool::Useradd => self.name.as_deref(),
            Tool::Usermod => self.value("-l"),
            _ => None,
        }
    }

    pub(super) fn has(&self, any: &[&str]) -> bool {
        self.options.iter().any(|(option, _)| any.contains(&&**option))
    }

    pub(super) fn value(&self, option: &str) -> Option<&str> {
        self.options.iter().rfind(|own| own.0 == option)?.1.as_deref()
    }

    pub(super) fn without(&self, options: &[&str]) -> Invocation {
        let mut rest = self.clone();
        rest.options.retain(|(option, _)| !options.contains(&&**option));
        rest
    }

    pub(super) fn with(&self, option: &str, value: Option<String>) -> Invocation {
        let mut changed = self.without(&[option]);
        changed.options.push((option.into(), value));
        changed
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn parse<'a>(words: impl IntoIterator<Item = &'a str>) -> Result<Invocation, Refusal> {
        Invocation::parse(Tool::Usermod, &Vec::from_iter(words.into_iter().map(String::from)))
    }

    #[test]
    fn options_have_the_spellings_of_getopt() {
        let parsed = parse("-aGlab ada --move --home=/h -f -1 -c -L".split(' ')).unwrap();
        assert_eq!(parsed.arguments().join(" "), "-a -c -L -d /h -f -1 -G lab -m -- ada");
        assert!(!parsed.has(&["-L"]) && parse(["--root", "/", "ada"]).is_err());
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: prop::test_runner::RngSeed::Fixed(1), ..Default::default() })]
        #[test]
        fn the_standard_form_means_the_same(line in "((-[acdLm]{1,2}|--home=?|--|é|) ){0,4}a") {
            if let Ok(parsed) = parse(line.split(' ')) {
                prop_assert_eq!(&parse(parsed.arguments()).unwrap(), &parsed);
            }
        }
    }
}
