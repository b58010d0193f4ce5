//! The macro that declares settings.

/// Declares a struct of settings, from which everything else about them follows.
///
/// ```text
/// declare_settings! {
///     /// The `redis` section of the settings.
///     pub struct RedisConfig for RedisLockBuilder {
///         /// The first line is also the description in docs/configuration.md.
///         ///
///         /// The rest is only in the API documentation.
///         #[serde(deserialize_with = "duration::required")]
///         pub claim_window: Duration {
///             default: 2 * SECOND,
///             range: MILLISECOND..=366 * DAY,
///             setter: claim_window(Duration),
///         }
///     }
/// }
/// ```
///
/// The struct implements `Default`, `Deserialize` and [`Keys`](super::config::Keys). The loader, `distlock config`, the
/// validation and the manual's tables all work with those keys.
///
/// Each setting has one of these descriptions of its valid values:
///
/// * `range`, for a duration or a count. `or` can follow it with keywords, such as `["never"]`.
/// * `words`, for a `bool` or an enum: the names of its variants, in their order.
/// * `string`, with a [`Range`](super::config::Range) of strings.
///
/// `setter` adds a method to the builder, which must keep the struct in a field named `settings`. An `other_fields` block
/// after the struct adds fields that are not keys.
#[doc(hidden)]
#[macro_export]
macro_rules! declare_settings {
    (
        $(#[$attribute:meta])*
        pub struct $name:ident $(for $builder:ident)? {$(
            #[doc = $summary:literal]
            $(#[doc = $details:literal])*
            $(#[serde $serde:tt])?
            pub $field:ident: $type:ty {
                default: $default:expr,
                $(range: $range:expr, $(or: $keywords:expr,)?)?
                $(words: $words:expr,)?
                $(string: $string:expr,)?
                $(setter: $setter:ident($argument:ty),)?
            }
        )*}
        $(other_fields {$(
            $(#[doc $($other_doc:tt)+])+
            $(#[serde $other_serde:tt])?
            $(#[cfg $condition:tt])?
            pub $(($scope:tt))? $other:ident: $other_type:ty,
        )*})?
    ) => {
        $(#[$attribute])*
        #[derive(Clone, Debug, PartialEq, ::serde::Deserialize)]
        #[serde(default, deny_unknown_fields)]
        #[non_exhaustive]
        pub struct $name {
            $(
                #[doc = $summary]
                $(#[doc = $details])*
                #[doc = $crate::declare_settings!(@values $default $(, $range)?)]
                $(#[serde $serde])?
                pub $field: $type,
            )*
            $($(
                $(#[doc $($other_doc)+])+
                $(#[serde $other_serde])?
                $(#[cfg $condition])?
                pub $(($scope))? $other: $other_type,
            )*)?
        }

        impl Default for $name {
            fn default() -> Self {
                Self {
                    $($field: $default,)*
                    $($($(#[cfg $condition])? $other: Default::default(),)*)?
                }
            }
        }

        impl $crate::backend::config::Keys for $name {
            fn keys(&self) -> Vec<$crate::backend::config::Key> {
                use $crate::backend::config;
                vec![$({
                    let (name, about) = (stringify!($field), $summary.trim());
                    $(config::Key::new(name, config::Range::from($range)$(.or(&$keywords))?, self.$field, about))?
                    $(config::Key::word(name, &$words, self.$field as usize, about))?
                    $(config::Key::new(name, $string, self.$field.clone(), about))?
                }),*]
            }
        }

        $crate::declare_settings! { @setters $($builder)? {$(
            $crate::declare_settings! { @setter
                #[doc = $summary]
                $(#[doc = $details])*
                #[doc = $crate::declare_settings!(@values $default $(, $range)?)]
                $field $(= $setter($argument))?
            }
        )*}}
    };

    (@values $default:expr $(, $range:expr)?) => {
        concat!("\n Default: `", stringify!($default), "`." $(, " Range: `", stringify!($range), "`.")?)
    };

    (@setters $builder:ident $methods:tt) => { impl $builder $methods };
    (@setters $methods:tt) => {};

    (@setter $(#[$doc:meta])* $field:ident = $setter:ident($argument:ty)) => {
        $(#[$doc])*
        pub fn $setter(mut self, value: $argument) -> Self {
            self.settings.$field = value.into();
            self
        }
    };
    (@setter $(#[$doc:meta])* $field:ident) => {};
}
