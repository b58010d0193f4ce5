//! A dedicated host on this machine, whose packets get lost.
//!
//! A [`Host`] is a network namespace behind its own link. What a [`Proxy`](crate::proxy::Proxy)
//! cannot do happens here: packets disappear below TCP, which sends them again, later each time, and
//! neither side is told. It takes root, or a namespace in which one is root:
//! `unshare --map-root-user --net COMMAND`.
//!
//! ```no_run
//! # fn example() -> std::io::Result<()> {
//! use integration_tests::host::{Host, Way};
//!
//! let host = Host::start()?;
//! // ... a server listens on host.gateway(), and a client runs there:
//! let client = host.command("redis-cli").args(["-h", &host.gateway().to_string()]).spawn()?;
//! host.lose(Way::In, 30)?; // of what comes to it, almost a third
//! host.lose(Way::Out, 100)?; // of what it sends, everything
//! assert!(host.heal()? > 0, "nothing was lost");
//! # Ok(()) }
//! ```

use std::{
    ffi::OsStr,
    io::{self, BufRead, BufReader},
    net::Ipv4Addr,
    process::{self, Command, Stdio},
    sync::atomic::{AtomicU32, Ordering},
};

use serde_json::Value;

use crate::process::Process;

/// A host that one link connects with this one. It ends, with its link, when it is dropped, and
/// with this process.
#[derive(Debug)]
pub struct Host {
    /// Keeps the namespace.
    keeper: Process,
    gateway: Ipv4Addr,
}

/// A way that packets go, as the host sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Way {
    /// What comes to the host.
    In,
    /// What it sends.
    Out,
}

impl Host {
    /// Starts one.
    ///
    /// # Errors
    ///
    /// When this process may not, or `unshare`, `ip` (iproute2) or `nft` (nftables) is missing.
    pub fn start() -> io::Result<Self> {
        let number = number();
        let near = Ipv4Addr::from(u32::from(Ipv4Addr::new(10, 213, 0, 0)) + 4 * number + 1);
        let far = Ipv4Addr::from(u32::from(near) + 1);
        let host = Self {
            keeper: keeper()?,
            gateway: near,
        };
        let (link, pid) = (format!("host{number}"), host.keeper.pid().to_string());
        run(
            "ip",
            &[
                "link", "add", &link, "type", "veth", "peer", "name", "eth0", "netns", &pid,
            ],
        )?;
        run(
            "ip",
            &["address", "add", &format!("{near}/30"), "dev", &link],
        )?;
        run("ip", &["link", "set", &link, "up"])?;
        host.run(
            "ip",
            &["address", "add", &format!("{far}/30"), "dev", "eth0"],
        )?;
        host.run("ip", &["link", "set", "eth0", "up"])?;
        host.run("ip", &["link", "set", "lo", "up"])?;
        host.run("ip", &["route", "add", "default", "via", &near.to_string()])?;
        host.run("nft", &["add table inet loss"])?;
        for way in ["input", "output"] {
            let chain = format!("{way} {{ type filter hook {way} priority 0; }}");
            host.run("nft", &["add chain inet loss", &chain])?;
        }
        Ok(host)
    }

    /// This machine's address, as the host sees it: servers for it listen here.
    pub fn gateway(&self) -> Ipv4Addr {
        self.gateway
    }

    /// A command that runs there, with the process id that it is started with.
    pub fn command(&self, program: impl AsRef<OsStr>) -> Command {
        let mut command = Command::new("nsenter");
        command
            .args(["--target", &self.keeper.pid().to_string(), "--net", "--"])
            .arg(program);
        command
    }

    /// Loses so many of a hundred TCP packets, 1 to 100, on one way, until [`Host::heal`].
    ///
    /// # Errors
    ///
    /// When `nft` fails.
    pub fn lose(&self, way: Way, percent: u32) -> io::Result<()> {
        let chain = match way {
            Way::In => "input",
            Way::Out => "output",
        };
        let rule = format!(
            "meta l4proto tcp numgen random mod 100 <= {} counter drop",
            percent - 1
        );
        self.run("nft", &["add rule inet loss", chain, &rule])
    }

    /// Loses no more packets; how many were lost since the last time.
    ///
    /// # Errors
    ///
    /// When `nft` fails.
    pub fn heal(&self) -> io::Result<u64> {
        let rules = output(self.command("nft").args(["--json", "list table inet loss"]))?;
        self.run("nft", &["flush table inet loss"])?;
        let rules: Value = serde_json::from_slice(&rules)?;
        let rules = rules["nftables"].as_array().into_iter().flatten();
        let steps = rules.flat_map(|rule| rule["rule"]["expr"].as_array().into_iter().flatten());
        Ok(steps
            .filter_map(|step| step["counter"]["packets"].as_u64())
            .sum())
    }

    fn run(&self, program: &str, arguments: &[&str]) -> io::Result<()> {
        output(self.command(program).args(arguments)).map(drop)
    }
}

/// One of 16,384 that no other host here has, most likely.
fn number() -> u32 {
    static STARTED: AtomicU32 = AtomicU32::new(0);
    (process::id() * 8 + STARTED.fetch_add(1, Ordering::Relaxed)) % 16_384
}

/// A process in a new namespace, which ends with this one's end of its input.
fn keeper() -> io::Result<Process> {
    let mut command = Command::new("unshare");
    command
        .args(["--net", "sh", "-c", "echo; exec cat"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped());
    let mut keeper = Process::start(&mut command);
    let ready = keeper.child().stdout.take();
    match BufReader::new(ready.expect("a pipe")).read_line(&mut String::new())? {
        0 => Err(io::ErrorKind::PermissionDenied.into()),
        _ => Ok(keeper),
    }
}

fn run(program: &str, arguments: &[&str]) -> io::Result<()> {
    output(Command::new(program).args(arguments)).map(drop)
}

fn output(command: &mut Command) -> io::Result<Vec<u8>> {
    let output = command.output()?;
    if output.status.success() {
        Ok(output.stdout)
    } else {
        let error = String::from_utf8_lossy(&output.stderr);
        Err(io::Error::other(format!("{command:?}: {error}")))
    }
}
