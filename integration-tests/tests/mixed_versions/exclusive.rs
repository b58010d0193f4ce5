//! Exclusive locks.

use std::{fs, process::Stdio};

use integration_tests::{process::Process, servers::until};

use crate::cli::Cli;

impl Cli {
    /// Leaves a lock held. The other version must be able to inspect it, acquire it reentrantly, request its release
    /// and release it.
    pub(crate) fn check_lock_is_visible_to(&self, other: &Self) {
        let ttl = self.store.long_ttl();
        let taken = self.json(&format!("try left --ttl {ttl} --label painter"));
        let (token, owner) = (
            taken["token"].as_u64().unwrap(),
            taken["owner"].as_str().unwrap(),
        );
        let seen = other.lock_state("left");
        assert_eq!(seen, self.lock_state("left"));
        assert_eq!(seen["holder"]["label"], "painter");
        assert_eq!(other.code("try left"), 200);
        assert_eq!(
            other.code(&format!("run left --no-wait --owner {owner} -- true")),
            0
        );
        assert_eq!(other.code("release left --ask --reason please"), 0);
        assert_eq!(self.lock_state("left")["holder"]["revocation"], "please");
        assert_eq!(other.code(&format!("release left --token {token}")), 0);
        let next = other.json(&format!("try left --ttl {ttl}"));
        assert!(
            next["token"].as_u64().unwrap() > token,
            "{next} after {token}"
        );
        assert_eq!(self.code("try left"), 200);
    }

    /// Commands of both versions wait in one queue, and run in FIFO order.
    pub(crate) fn check_fifo_with(&self, other: &Self) {
        let directory = tempfile::tempdir().unwrap();
        let log = directory.path().join("log");
        let run = |cli: &Self, name: &str| {
            let mut command = cli.command("run queue -- sh -c");
            // `cat` holds the lock until stdin closes.
            command.arg(format!(
                "echo {name} begins >>log; cat; echo {name} ends >>log"
            ));
            Process::start(command.current_dir(&directory).stdin(Stdio::piped()))
        };
        let mut running = vec![run(self, "first")];
        until("a holder", || log.exists());
        for (index, (cli, name)) in [(other, "second"), (self, "third"), (other, "fourth")]
            .into_iter()
            .enumerate()
        {
            running.push(run(cli, name));
            until(name, || other.waiters("queue") == index + 1);
            assert_eq!(self.lock_state("queue"), other.lock_state("queue"));
        }
        for process in &mut running {
            drop(process.child().stdin.take());
            assert!(process.wait().unwrap().success());
        }
        let names = ["first", "second", "third", "fourth"];
        let lines = names.map(|name| format!("{name} begins\n{name} ends\n"));
        assert_eq!(fs::read_to_string(log).unwrap(), lines.concat());
    }
}
