//! The random IDs of owners and holds.

use std::{fmt, str::FromStr};

use serde::{Deserialize, Serialize};
use uuid::{Builder, Uuid};

use crate::host;

/// The random 128-bit ID of a lock's owner.
///
/// An owner is not tied to a thread, task, host or connection: any code that has the ID can
/// reacquire the owner's locks. IDs come from the operating system's random source, so a forked
/// process does not repeat them.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct OwnerId(Uuid);

/// The random 128-bit ID of one acquisition, which makes its requests idempotent.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct HoldId(Uuid);

/// The error returned for a string that is not an ID of 32 hexadecimal digits.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("not an ID of 32 hexadecimal digits")]
pub struct InvalidId;

macro_rules! id {
    ($name:ident) => {
        impl $name {
            /// Generates an ID from the operating system's random source.
            pub fn random() -> Self {
                let mut bytes = [0; 16];
                host::fill_random(&mut bytes);
                Self(Builder::from_random_bytes(bytes).into_uuid())
            }

            /// Returns the ID as a number.
            pub fn as_u128(&self) -> u128 {
                self.0.as_u128()
            }

            /// Creates an ID from a number.
            pub fn from_u128(id: u128) -> Self {
                Self(Uuid::from_u128(id))
            }
        }

        impl fmt::Display for $name {
            /// Formats the ID as 32 lowercase hexadecimal digits.
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(self.0.as_simple(), f)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(self, f)
            }
        }

        impl FromStr for $name {
            type Err = InvalidId;
            fn from_str(text: &str) -> Result<Self, InvalidId> {
                Uuid::try_parse(text).map(Self).map_err(|_| InvalidId)
            }
        }

        impl TryFrom<String> for $name {
            type Error = InvalidId;
            fn try_from(text: String) -> Result<Self, InvalidId> {
                text.parse()
            }
        }

        impl From<$name> for String {
            fn from(id: $name) -> Self {
                id.to_string()
            }
        }
    };
}

impl OwnerId {
    /// The reserved ID that represents a whole group where a single holder is reported.
    ///
    /// [`inspect_group`](crate::LockClient::inspect_group) lists the members.
    pub const GROUP: Self = Self(Uuid::max());
}

id!(OwnerId);
id!(HoldId);
