//! Loading settings: all sources give the same values, and errors name their source.

use std::{fs, time::Duration};

use distlock::{LockConfig, Wait};

use crate::{ConfigDir, error_of, load, variables};

#[test]
fn toml_yaml_json_and_variables_load_same_config() {
    let toml = load(
        "locks.toml",
        "url = 'memory:'\nttl = '20s'\nwait = 'forever'\nmax_holds = 7\nmetrics_by_key = true",
    );
    let yaml = load(
        "locks.yml",
        "url: 'memory:'\nttl: 20s\nwait: forever\nmax_holds: 7\nmetrics_by_key: true",
    );
    let json = load(
        "locks.json",
        r#"{"url": "memory:", "ttl": "20s", "wait": "forever", "max_holds": 7, "metrics_by_key": true}"#,
    );
    let from_variables = variables(&[
        ("DISTLOCK_URL", "memory:"),
        ("DISTLOCK_TTL", "20s"),
        ("DISTLOCK_WAIT", "forever"),
        ("DISTLOCK_MAX_HOLDS", "7"),
        ("DISTLOCK_METRICS_BY_KEY", "true"),
        ("DISTLOCK_LABEL", ""),
        ("OTHER", "x"),
    ]);
    let toml = toml.unwrap();
    assert_eq!(toml.ttl, Duration::from_secs(20));
    assert_eq!(toml.wait, Wait::Forever);
    assert_eq!((toml.max_holds, toml.metrics_by_key), (7, true));
    for same in [yaml, json, from_variables.load()] {
        assert_eq!(same.unwrap(), toml);
    }
}

/// The server does not exist, so `connect` would fail otherwise if it tried to reach it.
#[cfg(feature = "redis")]
#[tokio::test]
async fn max_in_flight_is_loaded_and_checked_before_connecting() {
    let url = ("DISTLOCK_URL", "redis://localhost:1");
    let mut config = variables(&[url, ("DISTLOCK_MAX_IN_FLIGHT", "4")])
        .load()
        .unwrap();
    assert_eq!(config.max_in_flight, Some(4));
    let file = load("a.toml", "url = 'redis://localhost:1'\nmax_in_flight = 4");
    assert_eq!(file.unwrap(), config);

    let zero = error_of(variables(&[url, ("DISTLOCK_MAX_IN_FLIGHT", "0")]).load());
    assert!(zero.contains("DISTLOCK_MAX_IN_FLIGHT"), "{zero}");
    config.strict_fifo = true;
    let both = error_of(config.connect().await.map(|_| config.clone()));
    assert!(
        both.contains("max_in_flight") && both.contains("strict_fifo"),
        "{both}"
    );
}

#[test]
fn later_sources_take_precedence() {
    let directory = ConfigDir::new();
    let base = directory.write(
        "base.toml",
        "url = 'memory:'\nttl = '20s'\nwait = '1s'\nlabel = 'a'",
    );
    let local = directory.write("local.yaml", "ttl: 10s\nwait: 2s");
    let config = LockConfig::loader()
        .file(base)
        .optional_file(local)
        .optional_file(directory.0.path().join("missing.toml"))
        .variables("SHOP", [("SHOP_WAIT", "none")])
        .load()
        .unwrap();
    assert_eq!(config.ttl, Duration::from_secs(10));
    assert_eq!(config.wait, Wait::No);
    assert_eq!(config.label.as_deref(), Some("a"));
}

#[cfg(feature = "redis")]
#[test]
fn later_source_extends_section_and_null_resets_it() {
    let directory = ConfigDir::new();
    let base = directory.write("base.toml", "url = 'redis://h'\n[redis]\nacks = 1");
    let section_with = |text| {
        let local = directory.write("local.yaml", text);
        let config = LockConfig::loader().file(&base).file(local).load().unwrap();
        config
            .redis
            .map(|redis| (redis.acks, redis.max_ttl.as_secs()))
    };
    for text in ["redis:\n  max_ttl: 9s", "redis.max_ttl: 9s"] {
        assert_eq!(section_with(text), Some((1, 9)), "{text}");
    }
    for text in ["", "# nothing", "redis: {}"] {
        assert_eq!(section_with(text), Some((1, 60)), "{text}");
    }
    assert_eq!(section_with("redis:"), None);
}

#[test]
fn load_accepts_quoted_numbers_and_common_words_for_flags() {
    for (written, expected) in [("'true'", true), ("Yes", true), ("1", true), ("off", false)] {
        let text = format!("url: 'memory:'\nmax_holds: '7'\nstrict_fifo: {written}");
        let config = load("l.yaml", &text).unwrap();
        assert_eq!((config.max_holds, config.strict_fifo), (7, expected));
    }
}

#[test]
fn url_in_place_of_key_is_refused_without_its_password() {
    for text in ["{url:redis://u:hunter2@h}", "url: {redis://u:hunter2@h}"] {
        let error = load("l.yaml", text).unwrap_err().to_string();
        assert!(
            error.contains("`url`") && !error.contains("hunter2"),
            "{error}"
        );
    }
}

#[test]
fn load_reads_toml_date_as_string() {
    let config = load("l.toml", "url = 'memory:'\nlabel = 2024-01-01").unwrap();
    assert_eq!(config.label.as_deref(), Some("2024-01-01"));
}

#[test]
fn errors_name_the_key_the_range_and_the_source() {
    let memory = |rest: &str| format!("url = 'memory:'\n{rest}");
    let cases = [
        (
            memory("tll = '1s'"),
            vec!["`tll`", "no such setting", "`ttl`"],
        ),
        (
            memory("max_holding = '1s'"),
            vec!["`max_holding`", "`max_hold`"],
        ),
        (memory("ttl = '0s'"), vec!["`ttl`", "0s", "1ms", "366days"]),
        (memory("ttl = '1ns'"), vec!["`ttl`", "1ns", "1ms"]),
        (memory("ttl = 5"), vec!["`ttl`", "no unit", "`5s`"]),
        (memory("ttl = 'soon'"), vec!["`ttl`", "soon"]),
        (
            memory("wait = '0s'"),
            vec!["`wait`", "zero", "`none`", "`forever`"],
        ),
        (memory("wait = 'never'"), vec!["`wait`", "never", "`none`"]),
        (memory("max_hold = '0s'"), vec!["`max_hold`", "1ms"]),
        (
            memory("max_holds = 0"),
            vec!["`max_holds`", "between 1 and"],
        ),
        (memory("max_holds = -1"), vec!["`max_holds`"]),
        (memory("max_holds = 'many'"), vec!["`max_holds`"]),
        (
            memory("metrics_by_key = 'perhaps'"),
            vec!["`metrics_by_key`"],
        ),
        (
            memory("renewal = '30s'"),
            vec!["`renewal`", "shorter than `ttl`", "30s"],
        ),
        (
            memory("operation_timeout = '2h'"),
            vec!["`operation_timeout`", "1h"],
        ),
        (memory("label = ''"), vec!["`label`", "255"]),
        (memory("prefix = 'shop'"), vec!["`prefix`", "memory"]),
        (memory("[tls]\nca = 'x'"), vec!["`tls`"]),
        (
            memory("[tls]\ncert = 'x'"),
            vec!["`tls.cert`", "`tls.certificate`"],
        ),
        (memory("[ttl]\nx = 1"), vec!["`ttl"]),
        (memory("max-hold = '1s'"), vec!["`max-hold`", "`max_hold`"]),
        (memory("LABEL = 'x'"), vec!["`LABEL`", "`label`"]),
        (memory("metrics_by_key = [1]"), vec!["a list", "`true`"]),
        ("ttl = '1s'".to_owned(), vec!["`url`", "set", "locks.toml"]),
        (String::new(), vec!["`url`", "set", "locks.toml"]),
    ];
    for (text, parts) in cases {
        let message = error_of(load("locks.toml", &text));
        for part in parts {
            assert!(message.contains(part), "{text}: {message}");
        }
        if text.contains("url") {
            assert!(message.contains("locks.toml"), "{text}: {message}");
        }
    }
    for (variable, value, part) in [
        ("DISTLOCK_TLL", "1s", "no such"),
        ("DISTLOCK_TTL", "0s", "1ms"),
        ("DISTLOCK_MAX_HOLDS", "0", "between 1"),
        ("DISTLOCK_MAX_HOLDS", "many", "many"),
        ("DISTLOCK_TLS__CERT", "x", "no such"),
        ("DISTLOCK_RENEWAL", "40s", "shorter"),
    ] {
        let message = error_of(variables(&[("DISTLOCK_URL", "memory:"), (variable, value)]).load());
        assert!(
            message.contains(&format!("variable {variable}")),
            "{message}"
        );
        assert!(message.contains(part), "{message}");
    }
}

#[test]
fn type_error_shows_missing_value_as_null() {
    for (name, text) in [
        ("l.json", r#"{"url": "memory:", "max_holds": null}"#),
        ("l.yaml", "url: 'memory:'\nmax_holds:"),
    ] {
        let message = error_of(load(name, text));
        assert!(
            message.contains("it is null; it must be a number between 1"),
            "{message}"
        );
    }
}

#[test]
fn load_error_names_unreadable_file() {
    let directory = ConfigDir::new();
    let missing = LockConfig::loader()
        .file(directory.0.path().join("locks.toml"))
        .load();
    assert!(error_of(missing).contains("locks.toml"));
    assert!(error_of(load("locks.ini", "")).contains(".toml"));
    for (name, text) in [
        ("locks.toml", "url = 'memory:"),
        ("locks.json", "{"),
        ("locks.json", "[1]"),
        ("locks.yaml", "url: ["),
    ] {
        let message = error_of(load(name, text));
        assert!(message.contains(name), "{message}");
    }
}

/// A command under `distlock run` inherits these, and must still be able to load its settings.
#[test]
fn load_ignores_variables_set_by_run() {
    let config = variables(&[
        ("DISTLOCK_URL", "memory:"),
        ("DISTLOCK_KEY", "k"),
        ("DISTLOCK_TOKEN", "7"),
        ("DISTLOCK_OWNER", "0"),
        ("DISTLOCK_OUTER", "{}"),
        ("DISTLOCK_EXIT_CODE_BASE", "100"),
    ]);
    assert_eq!(config.load().unwrap(), LockConfig::new("memory:"));
}

/// If parsing changed a prefix, the file format would decide which locks a program uses.
#[test]
fn load_preserves_or_rejects_numeric_strings() {
    for (name, text) in [
        ("l.yaml", "url: 'redis://h'\nprefix: 007"),
        ("l.yaml", "url: 'redis://h'\nprefix: 1.10 # the version"),
        ("l.yaml", "{url: 'redis://h', prefix: 1e3}"),
        ("l.toml", "url = 'redis://h'\nprefix = 0x10"),
        ("l.json", r#"{"url": "redis://h", "prefix": 1.10}"#),
        ("l.yaml", "url: 'postgres://h'\npostgres:\n  schema: 010"),
    ] {
        if cfg!(all(feature = "redis", feature = "postgres")) {
            let message = error_of(load(name, text));
            assert!(
                message.contains("quotes") && message.contains(name),
                "{text}: {message}"
            );
        }
    }
    for (name, text) in [
        ("l.yaml", "url: 'memory:'\nlabel: 42"),
        ("l.yaml", "url: 'memory:'\nlabel: '007'"),
        ("l.yaml", "url: 'memory:'\nlabel: 0X1F"),
        ("l.yaml", "url: 'memory:'\nlabel: !!binary c2hvcA=="),
        ("l.json", r#"{"label": 4.2, "url": "memory:"}"#),
        ("l.toml", "url = 'memory:'\nlabel = 42 # the answer"),
    ] {
        let label = load(name, text).unwrap().label.unwrap();
        assert!(text.contains(&label), "{label}");
    }
}

/// Notepad and PowerShell write a byte order mark and CRLF line endings.
#[test]
fn load_accepts_bom_and_crlf_but_requires_utf8() {
    for (name, text) in [
        ("l.TOML", "\u{feff}url = 'memory:'\r\nttl = '10s'\r\n"),
        ("l.Yml", "\u{feff}url: 'memory:'\r\nttl: 10s\r\n"),
        (
            "l.JSON",
            "\u{feff}{\"url\": \"memory:\", \"ttl\": \"10s\"}\r\n",
        ),
    ] {
        assert_eq!(load(name, text).unwrap().ttl, Duration::from_secs(10));
    }
    let directory = ConfigDir::new();
    for (bytes, part) in [
        (&b"\xff\xfeu\0r\0l\0"[..], "UTF-16"),
        (b"label = 'caf\xe9'", "UTF-8"),
    ] {
        let path = directory.write("l.toml", "");
        fs::write(&path, bytes).unwrap();
        let message = error_of(LockConfig::loader().file(path).load());
        assert!(
            message.contains(part) && message.contains("save it"),
            "{message}"
        );
    }
}

#[test]
fn load_trims_whitespace_except_in_strings() {
    let config = variables(&[
        ("DISTLOCK_URL", "memory:"),
        ("DISTLOCK_MAX_HOLDS", "50  "),
        ("DISTLOCK_METRICS_BY_KEY", "true\r"),
        ("DISTLOCK_TTL", " 10s\r\n"),
        ("DISTLOCK_WAIT", "forever "),
        ("DISTLOCK_LABEL", " shop "),
    ]);
    let config = config.load().unwrap();
    assert_eq!((config.max_holds, config.metrics_by_key), (50, true));
    assert_eq!((config.ttl.as_secs(), config.wait), (10, Wait::Forever));
    assert_eq!(config.label.as_deref(), Some(" shop "));
}

#[test]
fn load_rejects_duplicate_key_in_every_format() {
    let twice = [
        (
            "l.toml",
            "url = 'memory:'\nttl = '10s'\nttl = '20s'",
            "line 3",
        ),
        ("l.yaml", "url: 'memory:'\nttl: 10s\nttl: 20s", "ttl"),
        (
            "l.json",
            r#"{"url": "memory:", "ttl": "10s", "ttl": "20s"}"#,
            "`ttl`",
        ),
        (
            "l.json",
            r#"{"tls": {"ca": [1, {}], "ca": null}}"#,
            "`tls.ca`",
        ),
    ];
    for (name, text, part) in twice {
        let message = error_of(load(name, text));
        assert!(
            message.contains(part) && message.contains(name),
            "{text}: {message}"
        );
    }
}

/// A string either loads unchanged, or the error asks for quotes.
#[test]
fn label_loads_verbatim_from_every_source() {
    for text in [
        "shop",
        "42",
        "007",
        "0x10",
        "1e3",
        "1_000",
        "2024-01-01",
        "12:30:00",
        "true",
        "True",
        "yes",
        "off",
        "'shop'",
        "\"shop\"",
        " shop ",
    ] {
        let quoted = format!("{text:?}");
        let written = [
            ("l.toml", format!("url = 'memory:'\nlabel = {quoted}")),
            ("l.yaml", format!("url: 'memory:'\nlabel: {quoted}")),
            (
                "l.json",
                format!(r#"{{"url": "memory:", "label": {quoted}}}"#),
            ),
        ];
        for (name, file) in written {
            assert_eq!(load(name, &file).unwrap().label.as_deref(), Some(text));
        }
        let variable =
            LockConfig::loader().variables("D", [("D_URL", "memory:"), ("D_LABEL", text)]);
        assert_eq!(variable.load().unwrap().label.as_deref(), Some(text));

        if text.starts_with([' ', '\'', '"']) {
            continue;
        }
        for (name, file) in [
            ("l.toml", format!("url = 'memory:'\nlabel = {text}")),
            ("l.yaml", format!("url: 'memory:'\nlabel: {text}")),
        ] {
            match load(name, &file) {
                Ok(config) => assert_eq!(config.label.as_deref(), Some(text), "{file}"),
                // An unquoted word is a syntax error in TOML.
                Err(message) => assert!(
                    message.to_string().contains("quotes") || name == "l.toml",
                    "{file}: {message}"
                ),
            }
        }
    }
}

/// `docker --env-file` keeps the quotes around a value, but systemd removes them.
#[cfg(feature = "redis")]
#[test]
fn rejects_quoted_or_padded_prefix() {
    for (prefix, is_rejected) in [
        ("shop", false),
        ("my shop", false),
        ("\"shop\"", true),
        ("shop ", true),
        ("\u{a0}shop", true),
    ] {
        let loader =
            LockConfig::loader().variables("D", [("D_URL", "redis://h"), ("D_PREFIX", prefix)]);
        for error in [loader.clone().load().err(), loader.load_store().err()] {
            let names_it = error.map(|it| it.to_string().contains(&format!("{prefix:?}")));
            assert_eq!(names_it, is_rejected.then_some(true), "{prefix}");
        }
    }
}

#[test]
fn duration_rejects_ambiguous_capital_m() {
    for key in ["ttl", "wait", "max_hold"] {
        let message = error_of(load(
            "locks.toml",
            &format!("url = 'memory:'\n{key} = '10M'"),
        ));
        assert!(
            message.contains(key) && message.contains("`10m`"),
            "{message}"
        );
    }
    let config = load("locks.toml", "url = 'memory:'\nmax_hold = '2months'");
    assert!(config.unwrap().max_hold > Some(Duration::from_secs(59 * 86_400)));
}

/// Kubernetes sets variables for each Service in every container, and a Service may be called `distlock`.
#[test]
fn load_ignores_kubernetes_and_bench_variables() {
    let config = variables(&[
        ("DISTLOCK_URL", "memory:"),
        ("DISTLOCK_SERVICE_HOST", "10.0.0.7"),
        ("DISTLOCK_SERVICE_PORT", "7070"),
        ("DISTLOCK_SERVICE_PORT_HTTP", "7070"),
        ("DISTLOCK_PORT", "tcp://10.0.0.7:7070"),
        ("DISTLOCK_PORT_7070_TCP", "tcp://10.0.0.7:7070"),
        ("DISTLOCK_PORT_7070_TCP_PROTO", "tcp"),
        ("DISTLOCK_PORT_7070_TCP_ADDR", "10.0.0.7"),
        ("DISTLOCK_REDIS_SERVICE_HOST", "10.0.0.8"),
        ("DISTLOCK_REDIS_PORT_6379_TCP_PORT", "6379"),
        ("DISTLOCK_BENCH_URL", "memory:"),
    ]);
    assert_eq!(config.load().unwrap(), LockConfig::new("memory:"));
    let mistyped = variables(&[("DISTLOCK_URL", "memory:"), ("DISTLOCK_REDIS_PORT", "6379")]);
    assert!(error_of(mistyped.load()).contains("DISTLOCK_REDIS_PORT"));
}

#[cfg(feature = "postgres")]
#[test]
fn postgres_operation_timeout_is_alias_of_request_timeout() {
    const ALIAS: &str = "DISTLOCK_POSTGRES__OPERATION_TIMEOUT";
    const MAIN: &str = "DISTLOCK_POSTGRES__REQUEST_TIMEOUT";
    let timeout = |config: LockConfig| config.postgres.unwrap().request_timeout.as_secs();
    let directory = ConfigDir::new();
    for name in ["operation_timeout", "request_timeout"] {
        let text = format!(r#"{{"url": "postgres://h/d", "postgres": {{"{name}": "2s"}}}}"#);
        assert_eq!(timeout(serde_json::from_str(&text).unwrap()), 2);
        let file = LockConfig::loader().file(directory.write("locks.json", &text));
        let with = |list: &[_]| file.clone().variables("DISTLOCK", list.to_vec()).load();
        assert_eq!(timeout(with(&[]).unwrap()), 2);
        assert_eq!(timeout(with(&[(ALIAS, "3s ")]).unwrap()), 3);
        assert_eq!(timeout(with(&[(MAIN, "4s")]).unwrap()), 4);
        assert_eq!(timeout(with(&[(MAIN, "4s"), (ALIAS, "3s")]).unwrap()), 4);
        let message = error_of(with(&[(ALIAS, "1ms")]));
        assert!(message.contains(ALIAS), "{message}");
    }
}
