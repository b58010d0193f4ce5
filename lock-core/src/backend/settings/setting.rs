//! Validates the values that a store's builder has received.

use std::{fmt, time::Duration};

use super::config::{Key, Range, Value};
use crate::Error;

/// The prefix of keys and tables if none is set.
pub const DEFAULT_PREFIX: &str = "distlock";

impl Key {
    /// Checks a value that a builder has received.
    ///
    /// # Errors
    ///
    /// Names the setting, the value and the range.
    pub fn check(&self) -> Result<(), OutOfRange> {
        let [value, min, max] = match (&self.value, self.range) {
            (&Value::Time(time), Range::Time(min, max, _)) if !(min..=max).contains(&time) => {
                [time, min, max].map(format_time)
            }
            (&Value::Count(count), Range::Count(min, max)) if !(min..=max).contains(&count) => {
                [count, min, max].map(|count| count.to_string())
            }
            (Value::Text(text), Range::Name(rule)) => return rule.check(&self.name, text),
            _ => return Ok(()),
        };
        let name = &self.name;
        Err(OutOfRange(format!(
            "{name} is {value}; it must be between {min} and {max}"
        )))
    }
}

fn format_time(time: Duration) -> String {
    const DAY: u64 = 24 * 60 * 60;
    match (time.as_secs(), time.subsec_nanos()) {
        (seconds, 0) if seconds > DAY && seconds % DAY == 0 => format!("{} days", seconds / DAY),
        _ => format!("{time:?}"),
    }
}

/// The rule for a string that becomes part of a name in the store, such as the prefix.
#[derive(Clone, Copy, Debug)]
pub struct NameRule {
    /// Describes the valid values. In error messages, it follows "it must have".
    pub expected: &'static str,
    /// Whether a string follows the rule.
    pub is_valid: fn(&str) -> bool,
}

impl NameRule {
    /// Checks the value of the setting `name`.
    ///
    /// # Errors
    ///
    /// Names the setting, the value and the rule.
    pub fn check(&self, name: &str, value: &str) -> Result<(), OutOfRange> {
        if (self.is_valid)(value) {
            return Ok(());
        }
        let expected = self.expected;
        Err(OutOfRange(format!(
            "the {name} is {value:?}; it must have {expected}"
        )))
    }
}

/// The error for an invalid value.
#[derive(Debug)]
pub struct OutOfRange(String);

impl fmt::Display for OutOfRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl From<OutOfRange> for Error {
    fn from(error: OutOfRange) -> Self {
        Self::InvalidConfig { what: error.0 }
    }
}

impl From<OutOfRange> for crate::StoreError {
    fn from(error: OutOfRange) -> Self {
        Self::permanent(error.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn check_accepts_inclusive_range() {
        let (min, max) = (Duration::from_millis(1), Duration::from_hours(366 * 24));
        let check = |value: Duration| Key::new("limit", (min..=max).into(), value, "").check();
        assert!(check(min).is_ok() && check(max).is_ok());
        let error = check(Duration::ZERO).unwrap_err();
        let text = "limit is 0ns; it must be between 1ms and 366 days";
        assert_eq!(error.to_string(), text);
        assert!(check(max * 2).is_err());
    }
}
