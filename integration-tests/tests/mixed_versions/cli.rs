//! Runs one version of `distlock` on one store.

use std::{
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use serde_json::Value;

/// A store's URL and settings.
#[derive(Clone)]
pub(crate) struct Store {
    pub(crate) url: String,
    /// Extra environment variables.
    settings: Vec<(&'static str, String)>,
}

impl Store {
    pub(crate) fn at(url: String) -> Self {
        let settings = Vec::new();
        Self { url, settings }
    }

    pub(crate) fn with(mut self, variable: &'static str, value: &str) -> Self {
        self.settings.push((variable, value.to_owned()));
        self
    }

    pub(crate) fn is_redlock(&self) -> bool {
        self.url.starts_with("redlock:")
    }

    /// The TTL of a lock that nothing renews; it outlasts the test.
    pub(crate) fn long_ttl(&self) -> &'static str {
        if self.is_redlock() { "1m" } else { "10m" }
    }
}

pub(crate) struct Cli {
    program: PathBuf,
    pub(crate) store: Store,
}

impl Cli {
    pub(crate) fn new(program: &Path, store: &Store) -> Self {
        Self {
            program: program.to_owned(),
            store: store.clone(),
        }
    }

    pub(crate) fn command(&self, args: &str) -> Command {
        let mut command = Command::new(&self.program);
        command
            .args(args.split(' '))
            .env("DISTLOCK_URL", &self.store.url);
        command.envs(self.store.settings.iter().cloned());
        command
    }

    pub(crate) fn code(&self, args: &str) -> i32 {
        let output = self.command(args).stdin(Stdio::null()).output().unwrap();
        let code = output.status.code();
        code.unwrap_or_else(|| panic!("{args}: {output:?}"))
    }

    pub(crate) fn json(&self, args: &str) -> Value {
        let output = self.command(&format!("--json {args}")).output().unwrap();
        assert!(output.status.success(), "{args}: {output:?}");
        serde_json::from_slice(&output.stdout).unwrap()
    }

    pub(crate) fn waiters(&self, key: &str) -> usize {
        let info = self.json(&format!("inspect {key}"));
        info["waiters"].as_array().unwrap().len()
    }

    /// Returns the lock's holder and waiters, without the changing times. Asserts that `inspect` and `list` agree.
    pub(crate) fn lock_state(&self, key: &str) -> Value {
        let [inspected, listed] = ["inspect", "list"].map(|subcommand| {
            let mut info = self.json(&format!("{subcommand} {key}"));
            let info = if subcommand == "list" {
                &mut info[0]
            } else {
                &mut info
            };
            assert!(info["holder"].is_object(), "{info}");
            remove_times(info);
            // Only `inspect` shows the members, and only `list` the stores of a move.
            let fields = info.as_object_mut().unwrap();
            fields.retain(|name, _| name != "members" && name != "stores");
            info.take()
        });
        assert_eq!(inspected, listed);
        inspected
    }

    /// The members of a shared lock, without the times.
    pub(crate) fn members(&self, key: &str) -> Vec<Value> {
        let mut members = self.json(&format!("inspect {key}"))["members"].take();
        remove_times(&mut members);
        serde_json::from_value::<Option<_>>(members)
            .unwrap()
            .unwrap_or_default()
    }
}

/// Takes a lock that stays held after the process has exited.
pub(crate) fn take(cli: &Cli, args: &str) -> Value {
    cli.json(&format!("try {args} --ttl {}", cli.store.long_ttl()))
}

pub(crate) fn owner(grant: &Value) -> &str {
    grant["owner"].as_str().unwrap()
}

pub(crate) fn token(grant: &Value) -> u64 {
    grant["token"].as_u64().unwrap()
}

fn remove_times(value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(remove_times),
        Value::Object(members) => {
            members.retain(|name, _| !name.ends_with("_ms"));
            members.values_mut().for_each(remove_times);
        }
        _ => {}
    }
}
