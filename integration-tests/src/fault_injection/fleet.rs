//! Controls the client processes and collects their events.

use std::{
    collections::{BTreeMap, HashMap},
    io::{BufRead, BufReader, Write},
    process::{ChildStdin, Command, Stdio},
    sync::Arc,
    thread::JoinHandle,
};

use parking_lot::Mutex;

use crate::{
    history::{Event, Hold, now, wall_millis},
    process::Process,
};

/// A summary of the events that the clients have reported so far.
#[derive(Debug, Default)]
pub(super) struct EventLog {
    /// The finished holds, including those of killed processes.
    pub(super) holds: Vec<Hold>,
    /// The number of failed acquires, by reason.
    pub(super) refusals: BTreeMap<String, u64>,
    /// The number of finished holds, by outcome.
    pub(super) endings: BTreeMap<String, u64>,
    /// For each hold that has lost its lock: its owner, when it was requested, and when it ended.
    pub(super) lost: Vec<(String, [u64; 2])>,
    /// The number of holds during which the resource rejected an access.
    pub(super) stale: u64,
    /// The number of acquires and holds whose process was killed.
    pub(super) killed: u64,
    /// How often a client has delayed a write after `hesitate`.
    pub(super) hesitating: u64,
    /// How often a long hold was confirmed.
    pub(super) confirmed: u64,
    /// How often a client has blocked its runtime.
    pub(super) blocked: u64,
    /// How far the last reported wall clock was ahead of ours, in milliseconds.
    pub(super) ahead: Option<i64>,
    /// The unfinished acquires and holds, by process and acquisition ID.
    open: HashMap<(u32, u64), Acquisition>,
    /// When each lock was last granted.
    pub(super) last_grant: HashMap<u32, u64>,
    /// The longest time from an acquire's call to its grant, in nanoseconds.
    pub(super) longest_wait: u64,
}

#[derive(Debug)]
struct Acquisition {
    key: u32,
    permits: u32,
    asked: u64,
    granted: Option<(u64, u64, String)>,
}

impl EventLog {
    fn record(&mut self, process: u32, event: Event) {
        match event {
            Event::Asked {
                id,
                key,
                permits,
                at,
            } => {
                let open = Acquisition {
                    key,
                    permits,
                    asked: at,
                    granted: None,
                };
                self.open.insert((process, id), open);
            }
            Event::Granted {
                id,
                at,
                token,
                owner,
            } => {
                if let Some(open) = self.open.get_mut(&(process, id)) {
                    open.granted = Some((at, token, owner));
                    self.last_grant.insert(open.key, at);
                    self.longest_wait = self.longest_wait.max(at - open.asked);
                }
            }
            Event::Refused { id, why, .. } => {
                self.open.remove(&(process, id));
                *self.refusals.entry(why).or_default() += 1;
            }
            Event::Ended {
                id,
                held_until,
                at,
                how,
                refused,
            } => {
                let over = if how == "released" { at } else { u64::MAX };
                let open = self.open.remove(&(process, id));
                let hold = open.and_then(|open| open.hold(process, held_until, over));
                if let Some(hold) = hold.as_ref().filter(|_| how.starts_with("lost")) {
                    self.lost.push((hold.owner.clone(), [hold.asked, at]));
                }
                self.holds.extend(hold);
                self.stale += u64::from(refused > 0);
                *self.endings.entry(how).or_default() += 1;
            }
            Event::Confirmed => self.confirmed += 1,
            Event::Hesitating => self.hesitating += 1,
            Event::Blocked => self.blocked += 1,
            Event::Clock { millis } => self.ahead = Some(millis - wall_millis()),
        }
    }

    /// Closes the unfinished acquires and holds of a killed process.
    fn record_kill(&mut self, process: u32) {
        let gone: Vec<_> = self.open.extract_if(|(of, _), _| *of == process).collect();
        self.killed += gone.len() as u64;
        for (_, open) in gone {
            self.holds.extend(open.hold(process, 0, u64::MAX));
        }
    }

    /// Counts all grants, including those that are still held.
    pub(super) fn grants(&self) -> usize {
        let open = self.open.values().filter(|open| open.granted.is_some());
        self.holds.len() + open.count()
    }

    /// Counts the acquires and holds whose end was never reported.
    pub(super) fn unanswered(&self) -> usize {
        self.open.len()
    }
}

impl Acquisition {
    fn hold(self, process: u32, held_until: u64, over: u64) -> Option<Hold> {
        let (granted, token, owner) = self.granted?;
        Some(Hold {
            key: self.key,
            permits: self.permits,
            owner,
            token,
            process,
            asked: self.asked,
            granted,
            held_until: held_until.max(granted),
            over,
        })
    }
}

/// A client process, and the thread that reads its events.
#[derive(Debug)]
pub(super) struct Client {
    pub(super) process: Process,
    input: ChildStdin,
    reader: Option<JoinHandle<()>>,
    number: u32,
    log: Arc<Mutex<EventLog>>,
}

impl Client {
    /// Starts `command`, and records its events in `log` under the process number `number`.
    pub(super) fn start(command: &mut Command, number: u32, log: &Arc<Mutex<EventLog>>) -> Self {
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut process = Process::start(command);
        let input = process.child().stdin.take().expect("stdin is piped");
        let output = process.child().stdout.take().expect("stdout is piped");
        let reader = std::thread::spawn({
            let log = log.clone();
            move || {
                for line in BufReader::new(output).lines().map_while(Result::ok) {
                    // The last line of a process that is killed may be cut short.
                    if let Ok(event) = serde_json::from_str(&line) {
                        log.lock().record(number, event);
                    }
                }
            }
        });
        Self {
            process,
            input,
            reader: Some(reader),
            number,
            log: log.clone(),
        }
    }

    /// Sends a command. Does nothing if the process has exited.
    pub(super) fn send(&mut self, command: &str) {
        let _ = writeln!(self.input, "{command}");
    }

    /// Kills the process, and records its remaining events.
    pub(super) fn kill(&mut self) {
        self.process.kill();
        self.read_to_end();
        self.log.lock().record_kill(self.number);
    }

    /// Returns whether the process exits successfully within 30 s. Send `stop` first.
    pub(super) fn wait_for_exit(&mut self) -> bool {
        let begin = now();
        loop {
            match self.process.child().try_wait() {
                Ok(Some(status)) => {
                    self.read_to_end();
                    return status.success();
                }
                Ok(None) if now() - begin < 30_000_000_000 => {
                    std::thread::sleep(std::time::Duration::from_millis(10));
                }
                _ => return false,
            }
        }
    }

    fn read_to_end(&mut self) {
        if let Some(reader) = self.reader.take() {
            let _ = reader.join();
        }
    }
}
