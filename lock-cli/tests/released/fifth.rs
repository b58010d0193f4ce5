//! What version 0.1.3, commit 8e64373, added to the command line.

use super::json;
use crate::support::{Place, code};

#[test]
fn doctor_knows_the_new_topics() {
    let place = Place::new();
    let mut doctor = place.distlock("doctor --allow publication --allow");
    assert_eq!(code(doctor.arg("shared lock")), 0);
    assert!(json(&place, "doctor").to_string().contains("shared lock"));
}

#[test]
fn looking_at_locks_creates_no_file() {
    let place = Place::new();
    json(&place, "--store sqlite:new.db list");
    json(&place, "--store sqlite:new.db inspect k");
    assert!(!place.path("new.db").exists());
}
