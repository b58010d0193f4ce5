//! A key of the settings, for validation and for the manual.

use std::time::Duration;

use super::StoreUrl;
use crate::backend::{NameRule, Setting};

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
}

/// The value of a key.
#[derive(Clone, Debug)]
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

    /// Creates the key of a `bool`.
    pub fn flag(name: &str, value: bool, about: &'static str) -> Self {
        Self::word(name, &["false", "true"], value.into(), about)
    }

    /// Creates the key of an enum, whose variants are named `words`, in their order.
    pub fn word(
        name: &str,
        words: &'static [&'static str],
        variant: usize,
        about: &'static str,
    ) -> Self {
        Self::new(name, Range::Words(words), words[variant], about)
    }
}

impl Setting<Duration> {
    /// Returns the key of this setting.
    pub fn key(&self, value: Duration) -> Key {
        let range = Range::Time(self.min, self.max, &[]);
        Key::new(self.name, range, value, self.about)
    }
}

impl Setting<usize> {
    /// Returns the key of this setting.
    pub fn key(&self, value: u32) -> Key {
        let range = Range::Count(self.min as u64, self.max as u64);
        Key::new(self.name, range, value, self.about)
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

impl From<&str> for Value {
    fn from(text: &str) -> Self {
        Self::Text(text.to_owned())
    }
}

impl From<&StoreUrl> for Value {
    fn from(url: &StoreUrl) -> Self {
        Self::Url(url.clone())
    }
}

impl<T: Into<Value>> From<Option<T>> for Value {
    fn from(value: Option<T>) -> Self {
        value.map_or(Self::Unset, T::into)
    }
}
