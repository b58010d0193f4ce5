//! The values of a source, as they were written, and their conversion to the types of the settings.

use std::{collections::BTreeMap, fmt};

use lock_core::backend::config::{InvalidSetting, Range};
use serde_json::{Value as Json, json};

use super::{LockConfig, keys};

/// Values by their dotted keys, such as `redis.acks`.
pub(super) type Values = BTreeMap<String, Value>;

/// A value of a file or a variable. It has no `Debug`, because it may be a secret.
pub(super) enum Value {
    Null,
    Text(String),
    /// A number or a boolean of a file, formatted again.
    Literal(String),
    List,
    /// An empty section, or one inside another section. Other sections are represented by their keys.
    Section,
}

impl Value {
    /// Returns the text of a string, a number or a boolean.
    pub(super) fn text(&self) -> Option<&str> {
        match self {
            Self::Text(text) | Self::Literal(text) => Some(text),
            Self::Null | Self::List | Self::Section => None,
        }
    }

    /// Converts the value to the type that `range` asks for, if possible. Variables have only strings, and templates often
    /// quote numbers.
    fn to_json(&self, range: Option<Range>) -> Json {
        let text = match self {
            Self::Null => return Json::Null,
            Self::List => return json!([]),
            Self::Section => return json!({}),
            Self::Text(text) | Self::Literal(text) => text,
        };
        match range {
            Some(Range::Count(..)) => text.parse::<u64>().map_or_else(|_| json!(text), Json::from),
            Some(Range::Words(["false", "true"])) => match text.to_lowercase().as_str() {
                "true" | "yes" | "on" | "1" => json!(true),
                "false" | "no" | "off" | "0" => json!(false),
                _ => json!(text),
            },
            _ => json!(text),
        }
    }
}

impl fmt::Display for Value {
    /// Describes the value for an error message.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Null => f.write_str("null"),
            Self::Text(text) => write!(f, "{text:?}"),
            Self::Literal(text) => write!(f, "`{text}`"),
            Self::List => f.write_str("a list"),
            Self::Section => f.write_str("a section"),
        }
    }
}

/// Deserializes values whose keys are known, and whose sections are null or sections.
pub(super) fn deserialize(values: &Values) -> Result<LockConfig, InvalidSetting> {
    let mut tree = json!({});
    for (name, value) in values {
        let field = name
            .split('.')
            .fold(&mut tree, |tree, part| &mut tree[part]);
        *field = value.to_json(keys::find(name).map(|key| key.range));
    }
    serde_path_to_error::deserialize(tree).map_err(|error| {
        let name = error.path().to_string();
        let message = match keys::find(&name).zip(values.get(&name)) {
            // The parser of durations has its own, more specific messages.
            Some((key, value))
                if !matches!(key.range, Range::Time(..)) || value.text().is_none() =>
            {
                format!("it is {value}; it must be {}", keys::expected(key))
            }
            _ => error.into_inner().to_string(),
        };
        InvalidSetting::new(&name, message)
    })
}
