//! Reads a settings file.

use std::{
    collections::HashSet,
    fmt, fs,
    io::{self, ErrorKind, Read},
    path::Path,
};

use lock_core::backend::config::InvalidSetting;
use serde::{
    Deserialize, Deserializer,
    de::{IgnoredAny, MapAccess, Visitor},
};
use serde_saphyr::{MergeKeyPolicy, budget::BudgetBreach};

use super::{
    keys,
    load::invalid,
    value::{Value, Values},
};
use crate::Result;

/// The size limit of a file, also after YAML aliases are expanded.
const MAX_BYTES: usize = 1 << 20;

/// The nesting limit for YAML. The parsers of the other formats have their own.
const MAX_DEPTH: usize = 32;

/// Reads the values of a file; `None` if it is missing and not required.
pub(super) fn read(path: &Path, required: bool) -> Result<Option<Values>> {
    let extension = path.extension().unwrap_or_default().to_string_lossy();
    let parse: fn(&str) -> Result<Node, String> = match &*extension.to_lowercase() {
        "toml" => |text| toml::from_str(text).map_err(|error| without_excerpt(&error.to_string())),
        "yaml" | "yml" => parse_yaml,
        "json" => |text| serde_json::from_str(text).map_err(|error| error.to_string()),
        _ => {
            return Err(invalid(format!(
                "{}: the name must end in .toml, .yaml, .yml or .json",
                path.display()
            )));
        }
    };
    let unreadable = |error: &str| invalid(format!("{} cannot be read: {error}", path.display()));
    let bytes = match read_limited(path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == ErrorKind::NotFound && !required => return Ok(None),
        Err(error) => return Err(unreadable(&error.to_string())),
    };
    let text = decode(&bytes).map_err(unreadable)?;
    let Node::Table(table) = parse(text).map_err(|error| unreadable(&error))? else {
        return Err(unreadable("it must consist of keys with their values"));
    };
    let in_file = |error| invalid(format!("{error} (in {})", path.display()));
    let values = flatten(table).map_err(in_file)?;
    check_strings(&values, text).map_err(in_file)?;
    Ok(Some(values))
}

fn read_limited(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let file = fs::File::open(path)?;
    file.take(MAX_BYTES as u64 + 1).read_to_end(&mut bytes)?;
    if bytes.len() > MAX_BYTES {
        return Err(io::Error::other("it is larger than 1 MiB"));
    }
    Ok(bytes)
}

fn parse_yaml(text: &str) -> Result<Node, String> {
    let options = serde_saphyr::options! {
        budget: serde_saphyr::budget! { max_depth: MAX_DEPTH, max_total_scalar_bytes: MAX_BYTES },
        // An excerpt may contain a password.
        with_snippet: false,
        // As in YAML 1.2, `on`, `1_000` and `0X1F` are strings, and `<<` is an ordinary key.
        strict_booleans: true,
        allow_numeric_underscores: false,
        lowercase_radix_prefixes_only: true,
        merge_keys: MergeKeyPolicy::AsOrdinary,
        // A string is taken as it is written.
        ignore_binary_tag_for_string: true,
    };
    match serde_saphyr::from_str_with_options(text, options) {
        // A file with only comments.
        Ok(Node::Null) => Ok(Node::Table(Table::default())),
        Ok(node) => Ok(node),
        Err(error) => Err(describe_yaml_error(&error)),
    }
}

fn describe_yaml_error(error: &serde_saphyr::Error) -> String {
    use serde_saphyr::Error::{AliasError, Budget};
    match error {
        AliasError { error, .. } => describe_yaml_error(error),
        Budget {
            breach: BudgetBreach::Depth { .. },
            ..
        } => format!("it is nested more than {MAX_DEPTH} levels deep"),
        Budget { .. } => "it is larger than 1 MiB once its aliases are expanded".to_owned(),
        // The default format is for programmers, and recommends the parser's options.
        other => other.render_with_formatter(&serde_saphyr::UserMessageFormatter),
    }
}

/// Decodes a file as UTF-8. Editors on Windows may add a byte order mark, or write UTF-16.
fn decode(bytes: &[u8]) -> Result<&str, &'static str> {
    if bytes.starts_with(&[0xff, 0xfe]) || bytes.starts_with(&[0xfe, 0xff]) {
        return Err("it is in UTF-16; save it as UTF-8");
    }
    let text = str::from_utf8(bytes).map_err(|_| "it is not in UTF-8; save it as UTF-8")?;
    Ok(text.strip_prefix('\u{feff}').unwrap_or(text))
}

/// A value in any of the formats.
#[derive(Deserialize)]
#[serde(
    untagged,
    expecting = "it has a key that is not a string, or a number that is not finite"
)]
enum Node {
    Null,
    Flag(bool),
    Number(serde_json::Number),
    Text(String),
    List(#[expect(dead_code, reason = "no setting is a list")] Vec<IgnoredAny>),
    Date(toml::value::Datetime),
    Table(Table),
}

/// Keys and values in their order. A map would hide a duplicate key, which the JSON parser accepts.
#[derive(Default)]
struct Table(Vec<(String, Node)>);

impl<'de> Deserialize<'de> for Table {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        from.deserialize_map(Self::default())
    }
}

impl<'de> Visitor<'de> for Table {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("keys with their values")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut entries: A) -> Result<Self, A::Error> {
        while let Some(entry) = entries.next_entry()? {
            self.0.push(entry);
        }
        Ok(self)
    }
}

impl From<Node> for Value {
    fn from(node: Node) -> Self {
        match node {
            Node::Null => Self::Null,
            Node::Flag(flag) => Self::Literal(flag.to_string()),
            Node::Number(number) => Self::Literal(match number.as_f64() {
                // A whole number is a valid count even if it is written as `7.0`.
                Some(float) if number.is_f64() => float.to_string(),
                _ => number.to_string(),
            }),
            Node::Text(text) => Self::Text(text),
            Node::List(_) => Self::List,
            Node::Date(date) => Self::Text(date.to_string()),
            Node::Table(_) => Self::Section,
        }
    }
}

/// Returns the values by their dotted keys, or an error if a key or a section is repeated.
fn flatten(table: Table) -> Result<Values, InvalidSetting> {
    let mut values = Values::new();
    let mut names = HashSet::new();
    let mut check_is_new = |name: &str| {
        if names.insert(name.to_owned()) {
            return Ok(());
        }
        Err(InvalidSetting::new(name, "it is set twice"))
    };
    for (name, node) in table.0 {
        check_is_new(&name)?;
        match node {
            Node::Table(Table(section)) if !section.is_empty() => {
                for (key, node) in section {
                    let name = format!("{name}.{key}");
                    check_is_new(&name)?;
                    values.insert(name, node.into());
                }
            }
            node => _ = values.insert(name, node.into()),
        }
    }
    Ok(values)
}

/// Rejects strings that the parser has changed by reading them as a number or a boolean, as in `007` becoming 7. Such a
/// prefix would select different locks depending on the file format.
fn check_strings(values: &Values, file: &str) -> Result<(), InvalidSetting> {
    for (name, value) in values {
        let last_part = name.rsplit('.').next().unwrap_or(name);
        if let Value::Literal(read) = value
            && keys::find(name).is_some_and(|key| key.range.is_string())
            && !contains_literal(file, last_part, read)
        {
            let what = format!(
                "it is read as {read}, which is not a string; put the value in quotes, or write \
                 `\"{read}\"` to keep the locks of a client that read it this way"
            );
            return Err(InvalidSetting::new(name, what));
        }
    }
    Ok(())
}

/// Whether `file` contains exactly `value` after `name`.
fn contains_literal(file: &str, name: &str, value: &str) -> bool {
    file.match_indices(name).any(|(at, _)| {
        let rest = file[at + name.len()..].trim_start_matches(['"', '\'', ' ', '\t']);
        let written = rest
            .strip_prefix([':', '='])
            .unwrap_or_default()
            .trim_start();
        let after = written.strip_prefix(value);
        after.is_some_and(|after| {
            !after.starts_with(|c: char| c.is_alphanumeric() || matches!(c, '.' | '_' | '+' | '-'))
        })
    })
}

/// Removes the quoted line from a parser's message, since it may contain a password.
fn without_excerpt(message: &str) -> String {
    let lines = message.lines();
    let plain = lines.filter(|line| !line.contains('|') && !line.trim().is_empty());
    plain.collect::<Vec<_>>().join(": ")
}
