//! Any URL is accepted or rejected without a panic, and no message repeats its password. Nothing connects.
#![no_main]

use distlock::LockConfig;

const PASSWORD: &str = "s3cr3tpassw0rd";

libfuzzer_sys::fuzz_target!(|url: &str| {
    let _ = LockConfig::new(url).check();
    if let Some((scheme, rest)) = url.split_once("://")
        && !scheme.contains(':')
        && !scheme.eq_ignore_ascii_case("sqlite")
        && !url.contains(PASSWORD)
    {
        let config = LockConfig::new(format!("{scheme}://user:{PASSWORD}@{rest}"));
        let shown = format!("{config:?} {:?}", config.check());
        assert!(!shown.contains(PASSWORD), "{shown}");
    }
});
