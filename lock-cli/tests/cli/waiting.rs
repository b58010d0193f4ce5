//! The messages of `run` in a log while it waits.

use std::fs::File;

use serde_json::Value;

use crate::support::{Place, Running, code, cut_off, read, until};

fn waiting(place: &Place, args: &str) -> Running {
    let mut run = place.distlock(&format!("{args} -- true"));
    let log = File::create(place.path("log")).unwrap();
    Running::start(run.stderr(log))
}

#[test]
fn a_long_wait_names_the_holder() {
    let places = [Place::new(), Place::new()];
    let runs = places.each_ref().map(|place| {
        assert_eq!(
            code(&mut place.distlock("try k --ttl 10m --label painter")),
            0
        );
        let json = if std::ptr::eq(place, &places[1]) {
            "--json "
        } else {
            ""
        };
        waiting(place, &format!("{json}run k"))
    });
    let [text, json] = places.each_ref().map(|place| place.text("log"));
    drop(runs);
    assert!(
        text.starts_with("distlock: waiting for lock k, held by painter ("),
        "{text}"
    );
    let json: Value = serde_json::from_str(&json).unwrap();
    assert!(
        json["waiting"].as_str().unwrap().contains("painter"),
        "{json}"
    );
}

/// A server without memory and a disk without space can still be read.
#[test]
fn a_wait_for_a_store_that_refuses_names_the_reason() {
    let place = Place::with("?busy_timeout_ms=100");
    assert_eq!(code(&mut place.distlock("try other")), 0);
    let mut run = cut_off(&place, || {
        let run = waiting(&place, "run k");
        until("a word", || read(&place.path("log")).ends_with('\n'));
        run
    });
    let text = place.text("log");
    assert!(text.contains("waiting for"), "{text}");
    assert!(text.contains("locked by another program"), "{text}");
    assert_eq!(run.code(), 0);
}
