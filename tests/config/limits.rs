//! Files that are too large or too deep.

use crate::*;

#[test]
fn load_rejects_oversized_or_deep_file_with_short_error() {
    let aliases =
        (1..10).map(|n| format!("a{n}: &a{n} [{}]\n", format!("*a{}, ", n - 1).repeat(9)));
    let aliases = format!("a0: &a0 x\n{}", aliases.collect::<String>());
    let value = |bytes| format!("url = 'memory:'\nttl = '{}'", "x".repeat(bytes));
    let label = format!("url = 'memory:'\nlabel = '{}'", "x".repeat(500_000));
    for (name, text, expected) in [
        ("big.toml", value(5_000_000), "larger than 1 MiB"),
        ("long.toml", value(500_000), "ttl"),
        ("label.toml", label, "label"),
        (
            "key.toml",
            format!("{} = 1", "k".repeat(500_000)),
            "key.toml",
        ),
        (
            "deep.yaml",
            format!("a:\n{}x", "- ".repeat(50_000)),
            "32 levels",
        ),
        (
            "flow.yaml",
            format!("a: {}", "[".repeat(50_000)),
            "flow.yaml",
        ),
        ("aliases.yaml", aliases, "aliases are expanded"),
        ("deep.json", "[".repeat(50_000), "deep.json"),
        (
            "deep.toml",
            format!("a = {}", "[".repeat(50_000)),
            "deep.toml",
        ),
        (
            "dotted.toml",
            format!("{}a = 1", "a.".repeat(50_000)),
            "dotted.toml",
        ),
    ] {
        let message = error_of(load(name, &text));
        assert!(message.len() < 1000, "{name}: {} bytes", message.len());
        assert!(message.contains(expected), "{message}");
    }
}

#[test]
fn load_accepts_yaml_aliases_within_limit() {
    let config = load("a.yaml", "url: 'memory:'\nttl: &time 9s\nwait: *time\n").unwrap();
    assert_eq!(config.wait, config.ttl.into());
}

#[cfg(feature = "redis")]
#[test]
fn load_store_rejects_blank_prefix() {
    let directory = ConfigDir::new();
    let file = directory.write("a.yaml", "url: redis://h\nprefix:\n");
    let error = LockConfig::loader().file(file).load_store().unwrap_err();
    assert!(error.to_string().contains("`prefix`"), "{error}");
}
