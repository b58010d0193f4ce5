//! Values that are a duration, or a word instead.

/// A duration.
pub(super) mod time {
    use std::time::Duration;

    use serde::{Deserialize, Deserializer, de::Error};

    pub(in crate::settings) fn deserialize<'de, D: Deserializer<'de>>(
        from: D,
    ) -> Result<Duration, D::Error> {
        let text = String::deserialize(from)?;
        super::duration(&text).map_err(D::Error::custom)
    }
}

/// A duration, or nothing.
pub(super) mod optional_time {
    use std::time::Duration;

    use serde::{Deserialize, Deserializer, de::Error};

    pub(in crate::settings) fn deserialize<'de, D: Deserializer<'de>>(
        from: D,
    ) -> Result<Option<Duration>, D::Error> {
        let text = Option::<String>::deserialize(from)?;
        let time = text.map(|text| super::duration(&text)).transpose();
        time.map_err(D::Error::custom)
    }
}

/// A duration, `none` or `forever`.
pub(super) mod wait {
    use std::time::Duration;

    use serde::{Deserialize, Deserializer, de::Error};

    use crate::Wait;

    pub(in crate::settings) fn deserialize<'de, D: Deserializer<'de>>(
        from: D,
    ) -> Result<Wait, D::Error> {
        let text = String::deserialize(from)?;
        match text.as_str() {
            "none" => Ok(Wait::No),
            "forever" => Ok(Wait::Forever),
            _ => match super::duration(&text) {
                // Not the same as `Wait::No`: for some programs, zero means without limit.
                Ok(Duration::ZERO) => Err(D::Error::custom(
                    "it is zero; it must be 1ms or longer, `none` or `forever`",
                )),
                Ok(limit) => Ok(Wait::AtMost(limit)),
                Err(why) => Err(D::Error::custom(format!("{why}, `none` or `forever`"))),
            },
        }
    }
}

/// A duration, or `never`.
#[cfg(feature = "postgres")]
pub(super) mod interval {
    use std::time::Duration;

    use serde::{Deserialize, Deserializer, de::Error};

    pub(in crate::settings) fn deserialize<'de, D: Deserializer<'de>>(
        from: D,
    ) -> Result<Option<Duration>, D::Error> {
        let text = String::deserialize(from)?;
        match (text.as_str(), super::duration(&text)) {
            ("never", _) => Ok(None),
            (_, Ok(interval)) => Ok(Some(interval)),
            (_, Err(why)) => Err(D::Error::custom(format!("{why}, or `never`"))),
        }
    }
}

/// Reads a duration in the format of settings; an error shows that format.
#[doc(hidden)]
pub fn duration(text: &str) -> Result<std::time::Duration, String> {
    let read = humantime_serde::re::humantime::parse_duration(text).map_err(|_| {
        let number = text.trim();
        match number.parse::<u32>() {
            Ok(_) => format!("{number} has no unit; write seconds as `{number}s`"),
            Err(_) => format!("{text:?} is not a duration such as `500ms`, `30s` or `1h 30m`"),
        }
    })?;
    // For humantime, `M` is a month. Nobody wants that, and such a lock would stay taken.
    let is_unit = |(at, _)| !text[at + 1..].starts_with(char::is_alphabetic);
    if text.match_indices('M').any(is_unit) {
        Err(format!(
            "{text:?} would be months; write minutes as `10m` and months as `10months`"
        ))
    } else {
        Ok(read)
    }
}
