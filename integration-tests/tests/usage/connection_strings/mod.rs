//! Tests the TLS protection of each URL: `distlock` connects to increasingly trustworthy servers until it accepts one.

mod locks;
mod mock_server;

use std::{
    fs,
    net::TcpListener,
    path::Path,
    process::{Command, Stdio},
    thread::sleep,
    time::Instant,
};

use integration_tests::{
    claims::{PATIENCE, ms},
    process::Process,
    program::{RELEASE, distlock, distlock_of},
    resolver::{HUNG_NAME, Resolver},
    servers::authority::Authority,
};
use tempfile::TempDir;

use mock_server::MockServer;

/// The protection levels of `table.txt`, from weakest to strongest.
const PROTECTIONS: [&str; 4] = ["none", "encrypted", "ca", "verified"];

#[test]
fn urls_select_expected_host_and_tls_protection() {
    let (servers, program) = (Servers::new(), distlock());
    let wrong = rows().filter_map(|row| {
        let found = servers.protection(&program, &row);
        (found != row.protection).then(|| format!("{found}: {row:?}"))
    });
    let wrong = Vec::from_iter(wrong);
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
#[ignore = "slow"]
fn no_url_had_more_protection_in_the_release() {
    let (servers, program) = (Servers::new(), distlock_of(RELEASE));
    let rank = |name| PROTECTIONS.iter().position(|it| *it == name);
    for row in rows() {
        let then = servers.protection(&program, &row);
        let is_as_strong = rank(row.protection).is_none_or(|now| Some(now) >= rank(then));
        assert!(is_as_strong, "{then} in the release; now {row:?}");
    }
}

#[test]
fn run_wait_limits_hung_dns_lookup() {
    let runs = [
        "redis://H",
        "postgres://u@H/d",
        "mysql://u@H/d",
        "etcd://H",
        "zk://H",
    ]
    .map(|url| {
        let mut command = Command::new(distlock());
        let resolver = Resolver::install(&mut command);
        command.env("DISTLOCK_URL", url.replace('H', HUNG_NAME));
        command.args(["run", "k", "--wait", "1s", "--", "true"]);
        (command.stderr(Stdio::piped()).spawn().unwrap(), resolver)
    });
    for (run, _resolver) in runs {
        let output = run.wait_with_output().unwrap();
        let message = String::from_utf8_lossy(&output.stderr);
        // A short wait allows one operation timeout for connecting. ZooKeeper's own is shorter.
        let limit = if message.contains("ZooKeeper") {
            "did not answer within 3s"
        } else {
            "cannot connect within 5s"
        };
        assert!(message.contains(limit), "{message}");
        assert_eq!(output.status.code(), Some(203));
    }
}

#[derive(Debug)]
struct Row {
    protection: &'static str,
    host: &'static str,
    url: &'static str,
    variables: Vec<(&'static str, &'static str)>,
}

fn rows() -> impl Iterator<Item = Row> {
    let lines = include_str!("table.txt").lines();
    lines
        .filter(|line| !line.is_empty() && !line.starts_with('#'))
        .map(|line| {
            let mut words = line.split_whitespace();
            Row {
                protection: words.next().unwrap(),
                host: words.next().unwrap(),
                url: words.next().unwrap(),
                variables: words.map(|it| it.split_once('=').unwrap()).collect(),
            }
        })
}

struct Servers {
    /// For each of [`PROTECTIONS`], the least trustworthy server that satisfies it.
    mock_servers: [MockServer; 4],
    /// Has `ca.pem`, which serves as the system's roots, and `other.pem`, a CA that has signed nothing.
    directory: TempDir,
}

impl Servers {
    fn new() -> Self {
        let (trusted, directory) = (Authority::new(), tempfile::tempdir().unwrap());
        for (name, authority) in [("ca.pem", &trusted), ("other.pem", &Authority::new())] {
            fs::copy(authority.certificate(), directory.path().join(name)).unwrap();
        }
        let mock_servers = [
            MockServer::PLAINTEXT,
            MockServer::with(Authority::new().sign_for("DNS:*.db.test")),
            MockServer::with(trusted.sign_for("DNS:elsewhere.test")),
            MockServer::with(trusted.sign_for("DNS:*.db.test")),
        ];
        Self {
            mock_servers,
            directory,
        }
    }

    fn protection(&self, program: &Path, row: &Row) -> &'static str {
        for (protection, mock_server) in PROTECTIONS.into_iter().zip(&self.mock_servers) {
            let listener = TcpListener::bind("127.0.0.1:0").unwrap();
            listener.set_nonblocking(true).unwrap();
            let port = listener.local_addr().unwrap().port();
            let (mut process, _resolver) = self.start(program, row, port);
            let begin = Instant::now();
            let client = loop {
                if let Ok((client, _)) = listener.accept() {
                    break client;
                }
                match process.child().try_wait().unwrap() {
                    Some(status) if status.code() == Some(205) => return "refused",
                    Some(_) => return "connects elsewhere",
                    None => assert!(begin.elapsed() < PATIENCE, "{row:?}"),
                }
                sleep(ms(2));
            };
            client.set_read_timeout(Some(PATIENCE)).unwrap();
            match mock_server.handshake(distlock::store_of(row.url).unwrap(), client) {
                Ok(Some(host)) if host != row.host && row.host != "-" => {
                    return "names another host";
                }
                Ok(_) => return protection,
                Err(_) => {}
            }
        }
        "trusts no server"
    }

    fn start(&self, program: &Path, row: &Row, port: u16) -> (Process, Resolver) {
        let directory = self.directory.path();
        let mut command = Command::new(program);
        command.env_clear().env("SSL_CERT_FILE", "ca.pem");
        for (name, value) in row.variables.iter().chain(&[("DISTLOCK_URL", row.url)]) {
            let value = value.replace("PORT", &port.to_string());
            command.env(
                name,
                value.replace("DIRECTORY", directory.to_str().unwrap()),
            );
        }
        let resolver = Resolver::install(&mut command);
        command.args(["try", "k"]).current_dir(directory);
        (Process::start(command.stderr(Stdio::null())), resolver)
    }
}
