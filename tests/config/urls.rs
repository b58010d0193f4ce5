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

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 600,
        rng_seed: RngSeed::Fixed(1),
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn a_url_is_accepted_or_refused_without_a_panic(scheme in scheme(), rest in fragments()) {
        let loaded = load_url(&format!("{scheme}://{rest}"));
        prop_assert!(matches!(loaded, Ok(_) | Err(Error::InvalidConfig { .. })), "{:?}", loaded);
    }

    /// The password may have characters that should have been percent-encoded.
    #[test]
    fn a_password_is_never_shown(scheme in scheme(), odd in fragments(), rest in fragments()) {
        let shown = match load_url(&format!("{scheme}://me:{SECRET}{odd}@h{rest}")) {
            Ok(config) => format!("{} {config:?}", config.url),
            Err(error) => format!("{error} {error:?}"),
        };
        prop_assert!(!shown.contains(SECRET), "{}", shown);
    }
}
