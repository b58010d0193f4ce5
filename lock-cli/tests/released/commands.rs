//! Variables, files of settings, and the commands that need a feature or a server.

use std::{fs, io::Read, net::TcpListener, process::Stdio, thread};

use rustix::process::Signal;

use crate::support::{Place, Running, code, output};

/// The variables that are read, and those that a command is given.
#[test]
fn variables_keep_their_names() {
    let place = Place::new();
    let script = "echo $DISTLOCK_KEY $DISTLOCK_TOKEN $DISTLOCK_OWNER $DISTLOCK_URL";
    let told = output(&mut place.run_script("k", script));
    let told = String::from_utf8(told.stdout).unwrap();
    let words: Vec<_> = told.split_whitespace().collect();
    assert_eq!((words[0], words[3]), ("k", &*place.url()));
    assert!(
        words[1].parse::<u64>().is_ok() && words[2].len() == 32,
        "{told}"
    );

    assert_eq!(code(&mut place.distlock("try k --ttl 10m")), 0);
    let mut moved = place.distlock("run k --no-wait -- true");
    assert_eq!(code(moved.env("DISTLOCK_EXIT_CODE_BASE", "30")), 30);
}

#[test]
fn settings_come_from_a_file_and_from_variables() {
    let place = Place::new();
    assert_eq!(code(&mut place.distlock("try held --ttl 10m")), 0);
    fs::write(place.path("locks.toml"), format!("url = '{}'", place.url())).unwrap();
    let mut with_file = place.distlock("--config locks.toml try held");
    with_file
        .env_remove("DISTLOCK_URL")
        .env("XDG_STATE_HOME", place.path("state"));
    assert_eq!(code(&mut with_file), 200);

    let script = format!("{} --json inspect k >info", env!("CARGO_BIN_EXE_distlock"));
    assert_eq!(
        code(place.run_script("k", &script).env("DISTLOCK_TTL", "1h")),
        0
    );
    let info: serde_json::Value = serde_json::from_str(&place.text("info")).unwrap();
    assert!(
        info["holder"]["remaining_ms"].as_u64() > Some(30_000),
        "{info}"
    );
}

#[cfg(feature = "watch")]
#[test]
fn watching_needs_a_terminal() {
    let place = Place::new();
    assert_eq!(code(&mut place.distlock("watch orders/")), 205);
}

#[cfg(feature = "bench")]
#[test]
fn benchmarks_have_their_options() {
    let place = Place::new();
    for (args, expected) in [
        ("bench --help", 0),
        ("bench --store mongodb://h --seconds 1 --only pairs", 205),
        (
            "bench --smoke --only reentry --store memory: --json a --html b --markdown c",
            0,
        ),
        ("bench --nonsense", 205),
    ] {
        assert_eq!(code(&mut place.distlock(args)), expected, "{args}");
    }
    assert!(place.path("a").exists() && place.path("b").exists() && place.path("c").exists());
}

#[cfg(feature = "serve")]
#[test]
fn the_page_is_served_until_it_is_ended() {
    let place = Place::new();
    fs::write(place.path("secret"), "correct horse battery\n").unwrap();
    let args = "serve --listen 127.0.0.1:0 --allow-release secret orders/";
    let mut serve = Running::start(place.distlock(args).stdout(Stdio::piped()));
    let mut address = [0; 17];
    serve
        .0
        .stdout
        .as_mut()
        .unwrap()
        .read_exact(&mut address)
        .unwrap();
    assert_eq!(&address, b"http://127.0.0.1:");
    serve.signal(Signal::TERM);
    assert_eq!(serve.code(), 0);
}

/// A server that says nothing of use: the store cannot be reached.
#[test]
fn a_store_that_hangs_up_is_not_available() {
    let place = Place::new();
    let server = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = server.local_addr().unwrap().port();
    thread::spawn(move || server.incoming().for_each(drop));
    for url in ["redis://127.0.0.1", "postgres://me@127.0.0.1"] {
        let url = format!("{url}:{port}");
        for args in ["list", "run k --no-wait -- true", "doctor"] {
            let ended = output(place.distlock(args).env("DISTLOCK_URL", &url));
            assert_eq!(ended.status.code(), Some(203), "{url} {args}: {ended:?}");
        }
    }
}
