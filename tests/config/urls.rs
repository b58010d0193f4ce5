//! Properties of the URL parsers of all stores.

use proptest::{prelude::*, sample::select, test_runner::RngSeed};

use crate::*;

const SECRET: &str = "hunter2";

fn scheme() -> impl Strategy<Value = &'static str> {
    select(vec![
        "redis",
        "rediss",
        "unix",
        "redis+sentinel",
        "redis-cluster",
        "redlock",
        "postgres",
        "etcd",
        "etcds",
        "zk",
        "zks",
        "sqlite",
        "memory",
    ])
}

/// Fragments of URLs in any order.
fn fragments() -> impl Strategy<Value = String> {
    let fragment = select(vec![
        "h",
        "a,b,c",
        ",",
        ":",
        ":1",
        ":99999",
        "@",
        "/",
        "/0",
        "/main",
        "?",
        "&",
        "=",
        "#",
        "%",
        "%2F",
        "%ff",
        "%00",
        "[",
        "]",
        "[::1]",
        " ",
        "é",
        "\n",
        "..",
        "acks=1",
        "max_ttl=",
        "host=a,b",
        "port=1,",
        "auth=sasl",
        "18446744073709551615",
    ]);
    prop::collection::vec(fragment, 0..8).prop_map(|parts| parts.concat())
}

fn load_url(url: &str) -> Result<LockConfig, Error> {
    LockConfig::loader()
        .variables("APP", [("APP_URL", url)])
        .load()
}

/// Earlier versions accept these, so they must stay valid.
#[cfg(feature = "full")]
#[test]
fn unusual_urls_stay_valid() {
    for url in [
        "etcd://me:a#b/c?d@e@a, b:1 ,[::1]//",
        "etcd://me:%zz@h:",
        "zk://me:p@w,d@a,[::1]:1/a%20b/?",
        "zk://me:@h:?auth=digest",
        "postgres://me:p@w,d@a,b/d?unknown=1#comment",
        "postgres://me@/d?host=a,b&port=1,",
        "postgres://%2Frun,h/d?sslmode=disable\n",
        "redis://h/2?unknown=1&db=2&max_ttl=9s",
        "redis-cluster://:p@w,d@a,[::1]:1?protocol=resp3#comment",
        "redis+sentinel://me:p@w,d@[::1],b:1//main//2/?acks=1#comment",
        "redis-sentinel://h?sentinelMasterId=main&sentinel_password=a@b",
        "redlock://:p@w,d@a,b,c/1",
        "redlock://a#1,b#2,c#3",
        "redlock://:one@a,u:t@wo@b,:three@c?max_ttl=9",
    ] {
        load_url(url).expect(url);
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 600,
        rng_seed: RngSeed::Fixed(1),
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn load_does_not_panic_on_any_url(scheme in scheme(), rest in fragments()) {
        let loaded = load_url(&format!("{scheme}://{rest}"));
        prop_assert!(matches!(loaded, Ok(_) | Err(Error::InvalidConfig { .. })), "{:?}", loaded);
    }

    /// The password may have characters that should have been percent-encoded.
    #[test]
    fn url_password_is_always_redacted(scheme in scheme(), odd in fragments(), rest in fragments()) {
        let shown = match load_url(&format!("{scheme}://me:{SECRET}{odd}@h{rest}")) {
            Ok(config) => format!("{} {config:?}", config.url),
            Err(error) => format!("{error} {error:?}"),
        };
        prop_assert!(!shown.contains(SECRET), "{}", shown);
    }
}
