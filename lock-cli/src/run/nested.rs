//! Nested `distlock run`: passes the owners of enclosing locks through the environment.

use std::{collections::BTreeMap, env, ffi::OsString};

use distlock::{FencingToken, LockClient, LockKey, OwnerId, Sharing};

use crate::{
    failure::{Failure, Kind},
    store::Store,
};

const KEY: &str = "DISTLOCK_KEY";
const TOKEN: &str = "DISTLOCK_TOKEN";
const OWNER: &str = "DISTLOCK_OWNER";
/// A JSON object with the owners of the locks that enclose [`KEY`], if there are any.
const OUTER: &str = "DISTLOCK_OUTER";

/// The outer locks, from the environment.
#[derive(Clone, Debug, Default)]
pub(crate) struct OuterLocks {
    key: Option<String>,
    token: Option<FencingToken>,
    owner: Option<OwnerId>,
    outer: BTreeMap<String, OwnerId>,
    /// The variables about the store.
    of_store: Vec<(&'static str, String)>,
}

impl OuterLocks {
    pub(crate) fn from_env(store: &Store) -> Result<Self, Failure> {
        let invalid = |name, error: &dyn std::fmt::Display| {
            Failure::new(
                Kind::Usage,
                format!("invalid value in the variable {name}: {error}"),
            )
        };
        let owner = var(OWNER).map(|id| id.parse()).transpose();
        let outer = var(OUTER)
            .map(|text| serde_json::from_str(&text))
            .transpose();
        Ok(Self {
            key: var(KEY),
            token: var(TOKEN).and_then(|token| token.parse().ok()),
            owner: owner.map_err(|error| invalid(OWNER, &error))?,
            outer: outer
                .map_err(|error| invalid(OUTER, &error))?
                .unwrap_or_default(),
            of_store: store.environment(),
        })
    }

    /// Returns the owner of the enclosing lock on `key` if that is still held, and otherwise a new owner.
    ///
    /// Other keys get a new owner, because two commands under one lock must still exclude each other on another. A
    /// daemon that outlives its `distlock run` keeps these variables, but must not reuse the owner of a released lock.
    pub(crate) async fn owner_of(
        &self,
        key: &LockKey,
        client: &LockClient,
    ) -> distlock::Result<OwnerId> {
        let (inherited, token) = match &self.key {
            // Without `DISTLOCK_KEY`, any owner was set by the user.
            None => return Ok(self.owner.unwrap_or_else(OwnerId::random)),
            Some(outer_key) if outer_key == key.as_str() => (self.owner, self.token),
            Some(_) => (self.outer.get(key.as_str()).copied(), None),
        };
        let Some(owner) = inherited else {
            return Ok(OwnerId::random());
        };
        let holder = client.inspect(key).await?.and_then(|info| info.holder);
        // A nested write raises the token of a shared lock, so an inherited token only identifies a grant that
        // has been exclusive all along.
        let is_held = match holder {
            Some(holder) if holder.owner == OwnerId::GROUP => {
                let group = client.inspect_group(key).await?;
                group.members.iter().any(|member| member.owner == owner)
            }
            Some(holder) if holder.owner == owner => {
                let may_be_upgraded = holder.holds > 1;
                // After a fault, Redlock can raise the token of a grant. It is the only store with `Sharing::Readers`.
                let may_be_raised = client.capabilities().sharing == Sharing::Readers;
                let is_same =
                    |token| holder.token == token || may_be_raised && holder.token > token;
                may_be_upgraded || token.is_none_or(is_same)
            }
            _ => false,
        };
        Ok(if is_held { owner } else { OwnerId::random() })
    }

    /// The variables for a command that runs under `key`.
    pub(crate) fn environment(
        mut self,
        key: &LockKey,
        token: FencingToken,
        owner: OwnerId,
    ) -> Vec<(&'static str, String)> {
        if let (Some(outer_key), Some(owner)) = (self.key, self.owner) {
            self.outer.insert(outer_key, owner);
        }
        self.outer.remove(key.as_str());
        let mut variables = vec![
            (KEY, key.to_string()),
            (TOKEN, token.to_string()),
            (OWNER, owner.to_string()),
        ];
        if !self.outer.is_empty() {
            variables.push((OUTER, serde_json::json!(self.outer).to_string()));
        }
        variables.extend(self.of_store);
        variables
    }
}

fn var(name: &str) -> Option<String> {
    env::var_os(name)
        .map(OsString::into_string)
        .and_then(Result::ok)
        .filter(|text| !text.is_empty())
}
