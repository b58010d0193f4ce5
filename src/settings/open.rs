//! Opens the store of the settings, or the two stores of a move.

use std::sync::Arc;

use lock_core::backend::{
    DEFAULT_PREFIX,
    config::{InvalidSetting, Key, Opening, StoreConfig, StoreUrl, Target},
};

use super::{LockConfig, keys::in_section};
use crate::{
    Both, DistributedLock, Error, Result, TokenOffset, connect::prepare_with, split_token_offset,
    store_of, stores::Store,
};

impl LockConfig {
    /// Opens the stores of `url` and `also` as a pair, or returns `None` if `also` is not set.
    ///
    /// [`connect`](Self::connect) does this too. Use this method to
    /// [switch the tokens](Both::switch_tokens).
    ///
    /// # Errors
    ///
    /// Same as [`connect`](Self::connect), and those of [`Both::open`] and [`Both::with_move`].
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub async fn open_both(&self) -> Result<Option<Both>> {
        let Some(also) = &self.also else {
            return Ok(None);
        };
        self.check()?;
        let (new, old) = (
            self.prepare_new()?,
            self.prepare(also, self.old_prefix(), TokenOffset::default())?,
        );
        let (new, old) = (new.await?, old.await.map_err(name_old_store)?);
        let both = Both::open(new, old).await?;
        match &self.move_name {
            Some(name) => both.with_move(name).map(Some),
            None => Ok(Some(both)),
        }
    }

    pub(super) async fn open(&self) -> Result<Arc<dyn DistributedLock>> {
        self.check()?;
        let Some(both) = self.open_both().await? else {
            return self.prepare_new()?.await;
        };
        let findings = both.capabilities().findings();
        if let Some(warning) = findings.iter().find(|finding| finding.subject == "move") {
            tracing::warn!("{warning}");
        }
        Ok(Arc::new(both))
    }

    /// Returns the URL of each store, the new one first.
    pub(super) fn urls(&self) -> impl Iterator<Item = &str> + Clone {
        [&self.url]
            .into_iter()
            .chain(&self.also)
            .map(StoreUrl::expose)
    }

    pub(super) fn new_prefix(&self) -> &str {
        self.prefix.as_deref().unwrap_or(DEFAULT_PREFIX)
    }

    pub(super) fn old_prefix(&self) -> &str {
        self.also_prefix.as_deref().unwrap_or(self.new_prefix())
    }

    fn prepare_new(&self) -> Result<Opening> {
        let offset = TokenOffset::new(self.token_offset)?;
        self.prepare(&self.url, self.new_prefix(), offset)
    }

    fn prepare(&self, url: &StoreUrl, prefix: &str, offset: TokenOffset) -> Result<Opening> {
        let (target, section) = self.target(url.expose(), prefix);
        prepare_with(target, section, offset)
    }

    /// Returns the TLS settings and the store section that apply to `url`.
    pub(super) fn target<'a>(
        &'a self,
        url: &'a str,
        prefix: &'a str,
    ) -> (Target<'a>, Option<&'a dyn StoreConfig>) {
        let store = Store::of(url);
        let descriptor = store.and_then(Store::descriptor);
        let uses_tls = descriptor.is_some_and(|it| it.may_use_tls(url));
        let tls = self.tls.as_ref().filter(|_| uses_tls);
        let section = self.sections().find(|(name, section)| {
            store.is_some_and(|store| store.name == *name) && section.conflict_with(url).is_none()
        });
        (
            Target { url, prefix, tls },
            section.map(|(_, section)| section),
        )
    }

    /// Returns the keys of a store's section that take their value from `url`.
    pub(super) fn keys_in_url(&self, url: &str) -> Vec<Key> {
        let (url, _) = split_token_offset(url).unwrap_or_default();
        let (target, section) = self.target(&url, DEFAULT_PREFIX);
        let defaults = Store::of(&url).and_then(Store::defaults);
        match (store_of(&url), section.or(defaults.as_deref())) {
            (Some(name), Some(section)) => in_section(name, section.keys_in_url(target)),
            _ => Vec::new(),
        }
    }

    /// Checks the certificate files, which [`check`](Self::check) does not read.
    #[doc(hidden)]
    pub fn check_files(&self) -> Result<()> {
        let Some(tls) = &self.tls else {
            return Ok(());
        };
        let files = [
            ("tls.ca", &tls.ca),
            ("tls.certificate", &tls.certificate),
            ("tls.key", &tls.key),
        ];
        for (key, file) in files {
            if let Some(file) = file
                && let Err(error) = file.metadata()
            {
                let message = format!("{} cannot be read: {error}", file.display());
                return Err(InvalidSetting::new(key, message).into());
            }
        }
        self.prepare_new().map(drop)
    }
}

fn name_old_store(error: Error) -> Error {
    match error {
        Error::Store { key, source, .. } => Error::Store {
            operation: "open the old store (`also`)",
            key,
            source,
        },
        Error::InvalidConfig { what } => Error::InvalidConfig {
            what: format!("`also`: {what}"),
        },
        other => other,
    }
}
