//! Finds the setting that an unknown name was meant for.

use lock_core::backend::{
    config::Key,
    parameter::{self, normalize},
};

use super::keys::{self, KEYS};
use crate::{store_of, stores::MemoryConfig};

/// Returns the key of the setting that `name` is another spelling of, or that has one other letter. `store` is the one in use.
pub(super) fn meant_key(name: &str, store: &str) -> Option<String> {
    let words = name.split(['_', '.', '-']);
    // Images such as Postgres's read `NAME_FILE` in place of `NAME`.
    let words = Vec::from_iter(words.filter(|it| !["", "file"].contains(it)));
    let is_store = |word: &str| {
        ["store", "database", "db", "pg"].contains(&word)
            || store_of(&format!("{word}://")).is_some()
    };
    let is_address = |word: &str| ["host", "hosts", "address"].contains(&word);
    let name = normalize(&words.concat());
    let is_near = |key: &&Key| {
        (5..100).contains(&name.len())
            && strsim::damerau_levenshtein(&normalize(&key.name), &name) <= 1
    };
    match words[..] {
        // Only in a Postgres URL does this word name a server.
        ["service"] => None,
        [first, word] if is_store(first) && is_address(word) => Some("url".to_owned()),
        [first, ref rest @ ..] if is_store(first) && !rest.is_empty() => {
            let named = store_of(&format!("{first}://"));
            setting(named.unwrap_or(store), &rest.concat())
        }
        _ => setting(store, &name),
    }
    .or_else(|| Some(KEYS.iter().find(is_near)?.name.clone()))
}

/// Returns the key of the client or of `store` that `name` resembles.
fn setting(store: &str, name: &str) -> Option<String> {
    let section = keys::store_of_section(store).and_then(|store| store.defaults());
    parameter::setting(store, section.as_deref().unwrap_or(&MemoryConfig), name)
}

/// Suggests a similar key. It may guess, because the name is refused anyway.
pub(super) fn suggestion(name: &str) -> Option<&'static str> {
    let name = name.to_lowercase().replace('-', "_");
    if let Some(key) = meant_key(&name, "").and_then(|key| keys::find(&key)) {
        return Some(&key.name);
    }
    let last_of = |name: &'_ str| name.rsplit('.').next().unwrap_or_default().to_owned();
    let last = last_of(&name);
    let shares = |key: &&Key| {
        let known = last_of(&key.name);
        known == last || known.contains(&last) || last.contains(&known)
    };
    let distance = |key: &&Key| strsim::damerau_levenshtein(&last_of(&key.name), &last);
    let keys = || KEYS.iter().filter(|_| (1..100).contains(&last.len()));
    let nearest = || keys().min_by_key(distance).filter(|key| distance(key) <= 2);
    Some(&keys().find(shares).or_else(nearest)?.name)
}
