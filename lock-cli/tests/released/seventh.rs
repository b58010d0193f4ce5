//! What version 0.1.5, commit 9b3b2e17, added to the command line.

use super::assert_exit_codes;

#[test]
fn try_waits_and_leaves_the_lock_held() {
    assert_exit_codes(&[
        ("try --wait 60s --ttl 10m k", 0),
        ("try --wait 10ms k", 201),
        ("try --wait 0s k", 200),
    ]);
}
