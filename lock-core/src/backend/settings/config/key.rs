//! A key of the settings, for validation and for the manual.

use std::{ops::RangeInclusive, path::PathBuf, time::Duration};

use super::StoreUrl;
use crate::{Wait, backend::NameRule};

/// A struct of settings. [`declare_settings!`](crate::declare_settings) implements this trait.
pub trait Keys {
    /// Returns one key for each setting, with its current value.
    fn keys(&self) -> Vec<Key>;
}

/// A setting with its valid values and its current value.
#[derive(Clone, Debug)]
pub struct Key {
    /// The name of the field. The `distlock` crate puts the section and a dot before it.
    pub name: String,
    /// The valid values.
    pub range: Range,
    /// The current value.
    pub value: Value,
    /// The description in the manual.
    pub about: &'static str,
}

/// The valid values of a key.
#[derive(Clone, Copy, Debug)]
pub enum Range {
    /// A duration between two limits, or one of these words.
    Time(Duration, Duration, &'static [&'static str]),
    /// An integer between two limits.
    Count(u64, u64),
    /// One of these words.
    Words(&'static [&'static str]),
    /// A string that follows a rule.
    Name(NameRule),
    /// Any other string, with a description of its valid values.
    Text(&'static str),
    /// A URL of the store, which may contain a password.
    Url,
}

impl Range {
    /// Whether the value is a free-form string, which must be taken exactly as written.
    pub fn is_string(self) -> bool {
        matches!(self, Self::Name(_) | Self::Text(_) | Self::Url)
    }

    /// Adds keywords to a range of durations.
    pub fn or(self, words: &'static [&'static str]) -> Self {
        match self {
            Self::Time(min, max, _) => Self::Time(min, max, words),
            other => other,
        }
    }
}

impl From<RangeInclusive<Duration>> for Range {
    fn from(range: RangeInclusive<Duration>) -> Self {
        Self::Time(*range.start(), *range.end(), &[])
    }
}

impl From<RangeInclusive<u64>> for Range {
    fn from(range: RangeInclusive<u64>) -> Self {
        Self::Count(*range.start(), *range.end())
    }
}

/// The value of a key.
#[derive(Clone, Debug, PartialEq)]
pub enum Value {
    /// No value.
    Unset,
    /// A duration.
    Time(Duration),
    /// An integer.
    Count(u64),
    /// A word or a string without secrets.
    Text(String),
    /// A URL.
    Url(StoreUrl),
}

impl Key {
    /// Creates a key.
    pub fn new(name: &str, range: Range, value: impl Into<Value>, about: &'static str) -> Self {
        Self {
            name: name.to_owned(),
            range,
            value: value.into(),
            about,
        }
    }

    /// Creates the key of a `bool` or an enum, whose variants are named `words`, in their order.
    pub fn word(
        name: &str,
        words: &'static [&'static str],
        variant: usize,
        about: &'static str,
    ) -> Self {
        Self::new(name, Range::Words(words), words[variant].to_owned(), about)
    }
}

impl From<Duration> for Value {
    fn from(time: Duration) -> Self {
        Self::Time(time)
    }
}

impl From<u32> for Value {
    fn from(count: u32) -> Self {
        Self::Count(count.into())
    }
}

impl From<u64> for Value {
    fn from(count: u64) -> Self {
        Self::Count(count)
    }
}

impl From<Wait> for Value {
    fn from(wait: Wait) -> Self {
        match wait {
            Wait::AtMost(limit) => Self::Time(limit),
            Wait::No => Self::Text("none".to_owned()),
            Wait::Forever => Self::Text("forever".to_owned()),
        }
    }
}

impl From<String> for Value {
    fn from(text: String) -> Self {
        Self::Text(text)
    }
}

impl From<PathBuf> for Value {
    fn from(path: PathBuf) -> Self {
        Self::Text(path.display().to_string())
    }
}

impl From<StoreUrl> for Value {
    fn from(url: StoreUrl) -> Self {
        Self::Url(url)
    }
}

impl<T: Into<Value>> From<Option<T>> for Value {
    fn from(value: Option<T>) -> Self {
        value.map_or(Self::Unset, T::into)
    }
}
