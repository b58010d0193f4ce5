//! Units for declaring durations, and functions for serde's `deserialize_with` that read durations such as `30s`.

use std::time::Duration;

use serde::{Deserialize, Deserializer, de::Error};

use crate::Wait;

/// One millisecond.
pub const MILLISECOND: Duration = Duration::from_millis(1);
/// One second.
pub const SECOND: Duration = Duration::from_secs(1);
/// One minute.
pub const MINUTE: Duration = Duration::from_mins(1);
/// One hour.
pub const HOUR: Duration = Duration::from_hours(1);
/// 24 hours.
pub const DAY: Duration = Duration::from_hours(24);

/// Deserializes a duration.
pub fn required<'de, D: Deserializer<'de>>(from: D) -> Result<Duration, D::Error> {
    parse(&String::deserialize(from)?).map_err(D::Error::custom)
}

/// Deserializes a duration or null.
pub fn optional<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Duration>, D::Error> {
    let text = Option::<String>::deserialize(from)?;
    let time = text.as_deref().map(parse).transpose();
    time.map_err(D::Error::custom)
}

/// Deserializes a duration or `never`.
pub fn or_never<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Duration>, D::Error> {
    match String::deserialize(from)?.as_str() {
        "never" => Ok(None),
        text => parse(text)
            .map(Some)
            .map_err(|error| D::Error::custom(format!("{error}, or `never`"))),
    }
}

/// Deserializes a duration, `none` or `forever`.
pub fn wait<'de, D: Deserializer<'de>>(from: D) -> Result<Wait, D::Error> {
    match String::deserialize(from)?.as_str() {
        "none" => Ok(Wait::No),
        "forever" => Ok(Wait::Forever),
        text => match parse(text) {
            // Ambiguous: in some programs, zero means no limit.
            Ok(Duration::ZERO) => Err(D::Error::custom(
                "it is zero; it must be 1ms or longer, `none` or `forever`",
            )),
            Ok(limit) => Ok(Wait::AtMost(limit)),
            Err(error) => Err(D::Error::custom(format!("{error}, `none` or `forever`"))),
        },
    }
}

/// Parses a duration. The error shows the expected format.
#[cfg(feature = "config")]
pub fn parse(text: &str) -> Result<Duration, String> {
    let time = humantime::parse_duration(text).map_err(|_| {
        let number = text.trim();
        match number.parse::<u32>() {
            Ok(_) => format!("{number} has no unit; write seconds as `{number}s`"),
            Err(_) => format!("{text:?} is not a duration such as `500ms`, `30s` or `1h 30m`"),
        }
    })?;
    // humantime reads `M` as months. That is almost certainly a typo, and would block the lock.
    let is_unit = |(at, _)| !text[at + 1..].starts_with(char::is_alphabetic);
    if text.match_indices('M').any(is_unit) {
        return Err(format!(
            "{text:?} would be months; write minutes as `10m` and months as `10months`"
        ));
    }
    Ok(time)
}

/// Fails, because the parser is an optional dependency.
#[cfg(not(feature = "config"))]
pub fn parse(_: &str) -> Result<Duration, String> {
    Err("reading a duration needs the feature `config`".to_owned())
}
