//! Runs every short sequence of client calls on a store and on `memory:`, and compares what the application sees.

use futures_util::{StreamExt, stream};
use integration_tests::{claims::ms, deployment::Deployment, test_deployments};
use lock_core::{
    Acquire, Error, FencingToken, GuardSet, HoldId, LockClient, LockGuard, Mode, OwnerId, Sharing,
};

use super::is_full;

test_deployments! {
    call_sequences_match_memory,
        except Sentinel | Cluster | Pair | MysqlPair | Etcd3: "once connected, it sends the same requests as to a single server";
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Kind {
    Write,
    Read,
    /// So many of three permits.
    Permits(u32),
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Owner {
    Default,
    Named,
    /// That of the first guard: in the same client, in another one, or through `lock_all`.
    Same,
    SameElsewhere,
    SameInSet,
}

/// A number selects a guard, in the order of their grants.
#[derive(Clone, Copy, Debug)]
enum Call {
    Acquire(Kind, Owner),
    Upgrade(usize),
    Downgrade(usize),
    Renew(usize),
    Release(usize),
    Handoff(usize),
}

/// Two clients that make the calls, and a stranger.
type Clients = [LockClient; 3];

struct Run<'a> {
    clients: &'a Clients,
    key: String,
    guards: Vec<Option<LockGuard>>,
    sets: Vec<GuardSet>,
    owners: Vec<OwnerId>,
    newest_token: Option<FencingToken>,
    seen: Vec<String>,
}

impl<'a> Run<'a> {
    /// Makes the calls, each followed by the stranger's attempts. Returns whether the last call succeeded.
    async fn new(clients: &'a Clients, calls: &[Call], attempts: &[Kind]) -> (Self, bool) {
        let mut run = Self {
            clients,
            key: HoldId::random().to_string(),
            guards: Vec::new(),
            sets: Vec::new(),
            owners: Vec::new(),
            newest_token: None,
            seen: Vec::new(),
        };
        let mut has_succeeded = true;
        for call in calls {
            let token = run.call(*call).await;
            has_succeeded = token.is_ok();
            run.note(format!("{call:?}"), token);
            for kind in attempts {
                run.attempt_as_stranger(*kind).await;
            }
        }
        (run, has_succeeded)
    }

    /// Records a result without what differs between stores: the kind of an error, and whether a token is new.
    fn note(&mut self, what: String, result: Result<Option<FencingToken>, Error>) {
        let result = match result {
            Ok(None) => "ok".to_owned(),
            Ok(token) => {
                let order = token.cmp(&self.newest_token);
                self.newest_token = self.newest_token.max(token);
                format!("ok, {order:?} token")
            }
            Err(error @ Error::Store { .. }) => error.to_string(),
            Err(error) => format!("{error:?}").split(' ').next().unwrap().to_owned(),
        };
        self.seen.push(format!("{what}: {result}"));
    }

    fn acquire(&self, client: usize, kind: Kind) -> Acquire {
        let (client, key) = (&self.clients[client], self.key.as_str());
        match kind {
            Kind::Write => client.write(key),
            Kind::Read => client.read(key),
            Kind::Permits(permits) => client.semaphore(key, 3).permits(permits),
        }
    }

    async fn call(&mut self, call: Call) -> Result<Option<FencingToken>, Error> {
        let first = self.owners.first().copied().unwrap_or_else(OwnerId::random);
        // After an earlier difference, a guard may be missing.
        let missing = || Error::InvalidConfig {
            what: "no guard".into(),
        };
        let mut take = |index: usize| {
            self.guards
                .get_mut(index)
                .and_then(Option::take)
                .ok_or_else(missing)
        };
        let (index, guard, result) = match call {
            Call::Acquire(kind, Owner::SameInSet) => {
                let (client, key) = (&self.clients[0], self.key.as_str());
                let all = match kind {
                    Kind::Write => client.lock_all([key]),
                    _ => client.lock_all([format!("{key}+")]).read(key),
                };
                self.sets.push(all.owner(first).try_acquire().await?);
                return Ok(None);
            }
            Call::Acquire(kind, owner) => {
                let acquire = self.acquire(usize::from(owner == Owner::SameElsewhere), kind);
                let acquire = match owner {
                    Owner::Default => acquire,
                    Owner::Named => acquire.owner(OwnerId::random()),
                    _ => acquire.owner(first),
                };
                let guard = acquire.try_acquire().await?;
                let token = guard.token();
                self.owners.push(guard.owner());
                self.guards.push(Some(guard));
                return Ok(Some(token));
            }
            Call::Release(index) => return take(index)?.release().await.map(|()| None),
            Call::Handoff(index) => {
                let handoff = take(index)?.detach()?;
                (
                    index,
                    self.clients[1].attach(&handoff, None).await?,
                    Ok(None),
                )
            }
            Call::Upgrade(index) | Call::Downgrade(index) | Call::Renew(index) => {
                let mut guard = take(index)?;
                let result = match call {
                    Call::Upgrade(_) => guard.try_upgrade().await.map(|()| Some(guard.token())),
                    Call::Downgrade(_) => guard.downgrade().await.map(|()| None),
                    _ => guard.renew(ms(30_000)).await.map(|()| None),
                };
                (index, guard, result)
            }
        };
        self.guards[index] = Some(guard);
        result
    }

    async fn attempt_as_stranger(&mut self, kind: Kind) {
        let attempt = async {
            let guard = self.acquire(2, kind).try_acquire().await?;
            let token = guard.token();
            guard.release().await.map(|()| Some(token))
        };
        let result = attempt.await;
        self.note(format!("a stranger's {kind:?}"), result);
    }

    /// Records the members, releases everything, and returns all that was seen.
    async fn finish(mut self, newest_first: bool) -> Vec<String> {
        let group = self.clients[2].inspect_group(&self.key).await.unwrap();
        let members = group.members.iter().map(|member| {
            let permits = match member.mode {
                Mode::Shared { permits, .. } => Some(permits),
                _ => None,
            };
            (
                self.owners.iter().position(|it| *it == member.owner),
                permits,
                member.holds,
            )
        });
        let mut members = Vec::from_iter(members);
        members.sort();
        self.seen
            .push(format!("members by guard, permits and holds: {members:?}"));
        if newest_first {
            self.guards.reverse();
        }
        for guard in std::mem::take(&mut self.guards).into_iter().flatten() {
            self.note(
                "a last release".into(),
                guard.release().await.map(|()| None),
            );
        }
        while let Some(set) = self.sets.pop() {
            self.note("a set's release".into(), set.release().await.map(|()| None));
        }
        self.attempt_as_stranger(Kind::Write).await;
        self.seen
    }
}

/// Returns all sequences of up to `length` calls in which only the last may fail.
async fn sequences(memory: &Clients, kinds: &[Kind], length: usize) -> Vec<Vec<Call>> {
    let acquires = |owners: &'static [Owner], kinds: &[Kind]| {
        let all = kinds
            .iter()
            .flat_map(|kind| owners.iter().map(|owner| Call::Acquire(*kind, *owner)));
        Vec::from_iter(all)
    };
    let firsts = acquires(&[Owner::Default, Owner::Named], kinds).into_iter();
    let mut all = Vec::from_iter(firsts.map(|call| vec![call]));
    let mut index = 0;
    while let Some(calls) = all.get(index).filter(|it| it.len() < length).cloned() {
        index += 1;
        let (run, true) = Run::new(memory, &calls, &[]).await else {
            continue;
        };
        let mut next = acquires(&[Owner::Default, Owner::Same, Owner::SameElsewhere], kinds);
        next.extend(acquires(&[Owner::SameInSet], &[Kind::Write, Kind::Read]));
        for (n, guard) in run.guards.iter().enumerate() {
            let Some(guard) = guard else { continue };
            let change = if guard.mode().is_exclusive() {
                Call::Downgrade(n)
            } else {
                Call::Upgrade(n)
            };
            next.extend([change, Call::Renew(n), Call::Release(n), Call::Handoff(n)]);
        }
        all.extend(next.into_iter().map(|call| [&calls[..], &[call]].concat()));
    }
    all
}

/// Sequences have up to two calls, or three with `DISTLOCK_TEST_FULL`.
#[tokio::main(flavor = "current_thread")]
async fn call_sequences_match_memory(deployment: Deployment) {
    let (servers, store) = (
        deployment.shared(),
        distlock::open("memory:").await.unwrap(),
    );
    let memory = [(); 3].map(|()| LockClient::new(store.clone()));
    let connect = async || distlock::connect(&servers.url()).await.unwrap();
    let real = [connect().await, connect().await, connect().await];
    let kinds = [Kind::Write, Kind::Read, Kind::Permits(1), Kind::Permits(2)];
    let kinds = &kinds[..if deployment.capabilities().0 == Sharing::Full {
        4
    } else {
        2
    }];
    let all = sequences(&memory, kinds, 2 + usize::from(is_full())).await;
    let compared = stream::iter(all.iter().enumerate()).map(async |(index, calls)| {
        let see = async |clients| {
            let (run, _) = Run::new(clients, calls, &kinds[kinds.len() / 2..]).await;
            run.finish(index % 2 == 1).await
        };
        let (expected, seen) = (see(&memory).await, see(&real).await);
        let difference = expected
            .into_iter()
            .zip(seen)
            .find(|(one, other)| one != other);
        difference.map(|(expected, seen)| format!("{calls:?}: [{seen}] instead of [{expected}]"))
    });
    let differences: Vec<_> = compared
        .buffer_unordered(8)
        .filter_map(async |it| it)
        .collect()
        .await;
    println!("{deployment:?}: {} sequences", all.len());
    assert!(differences.is_empty(), "{differences:#?}");
}
