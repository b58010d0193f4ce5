//! The faults: what they are, how they are brought about, and how it is known that they happened.

use std::time::Duration;

use clap::ValueEnum;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, sleep_until};

use super::{Site, fleet::Log, lock_name, schedule::Planned};
use crate::{
    checker::Excuse,
    deployment::{Deployment, Servers},
    history::now,
    host::Way,
    proxy::Proxy,
};

/// A kind of fault.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, ValueEnum, Serialize, Deserialize,
)]
#[serde(rename_all = "kebab-case")]
pub enum Kind {
    /// one client stands still (SIGSTOP)
    PauseClient,
    /// half of the clients stand still until their leases have expired
    PauseClients,
    /// one client is killed, and another takes its place
    KillClient,
    /// half of the clients are killed
    KillClients,
    /// the runtime of one client is blocked
    BlockClient,
    /// all acquires under way in one client are dropped
    DropAcquires,
    /// the wall clock of one client is set back by an hour or forward by one
    ClientClock,
    /// an operator ends all grants
    ForceRelease,

    /// requests take longer
    DelayRequests,
    /// replies take longer
    DelayReplies,
    /// nothing comes through, either way
    Blackhole,
    /// requests do not arrive
    HoldRequests,
    /// replies do not arrive
    HoldReplies,
    /// connections are reset
    Reset,
    /// connections are closed
    Close,
    /// connections are forgotten, as a firewall does: nobody is told, and nothing comes through
    Forget,
    /// requests are applied, their replies are lost, and the connections with them
    LoseReplies,
    /// connections are cut in the middle of a request
    CutRequests,
    /// connections are cut in the middle of a reply
    CutReplies,
    /// connections are reset, and new ones refused
    Refuse,

    /// many of the packets of one client's host are lost, and sent again
    LosePackets,
    /// all packets of one client's host are lost, one way or both, and nobody is told
    Unplug,

    /// the server stands still (SIGSTOP)
    PauseServer,
    /// the server is killed and comes back with its data
    RestartServer,
    /// the server's clock is set forward by some seconds
    ClockForward,
    /// the server's clock is set back by up to a second
    ClockBack,
    /// the server ends the connections
    EndSessions,
    /// the server is read-only, and says so
    ReadOnly,
    /// the server has no space left
    NoSpace,
    /// one client, or all, are led to another server behind the same address
    OtherServer,

    /// Redis loses all its data
    LoseData,
    /// Redis forgets its scripts
    ForgetScripts,
    /// Redis takes no writes for a while
    RefuseWrites,
    /// Redis is busy with another client's script
    BusyScript,
    /// a replica becomes the master, and the former master goes on
    FailOver,
    /// locks of a Redis cluster move to another node
    MoveSlots,

    /// another session locks the SQL table against writes
    LockTable,
    /// the SQL table is vacuumed or rebuilt
    VacuumTable,

    /// the history of etcd is compacted
    Compact,
    /// etcd rewrites its file
    Defragment,
    /// an operator revokes the leases of all locks
    RevokeLeases,
    /// another member of etcd becomes the leader
    MoveLeader,
    /// a member of etcd is cut off from the others, and clients still reach it
    IsolateMember,

    /// another program keeps the file locked
    LockFile,
    /// another program reads the file for a while, in one transaction
    ReadFile,
    /// another program moves the log into the file and empties it
    Checkpoint,
    /// another program rewrites the file
    VacuumFile,
}

impl Kind {
    /// The kinds that a store can have.
    pub fn of(store: Deployment) -> Vec<Self> {
        use Kind::{
            Blackhole, BlockClient, BusyScript, Checkpoint, ClientClock, ClockBack, ClockForward,
            Close, Compact, CutReplies, CutRequests, Defragment, DelayReplies, DelayRequests,
            DropAcquires, EndSessions, FailOver, ForceRelease, Forget, ForgetScripts, HoldReplies,
            HoldRequests, IsolateMember, KillClient, KillClients, LockFile, LockTable, LoseData,
            LosePackets, LoseReplies, MoveLeader, MoveSlots, NoSpace, OtherServer, PauseClient,
            PauseClients, PauseServer, ReadFile, ReadOnly, Refuse, RefuseWrites, Reset,
            RestartServer, RevokeLeases, Unplug, VacuumFile, VacuumTable,
        };
        let clients = [
            PauseClient,
            PauseClients,
            KillClient,
            KillClients,
            BlockClient,
            DropAcquires,
            ForceRelease,
        ];
        let network = [
            DelayRequests,
            DelayReplies,
            Blackhole,
            HoldRequests,
            HoldReplies,
            Reset,
            Close,
            Forget,
            LoseReplies,
            CutRequests,
            CutReplies,
            Refuse,
            LosePackets,
            Unplug,
            OtherServer,
        ];
        let server = [ClientClock, PauseServer, RestartServer];
        let clocks = [ClockForward, ClockBack];
        match store {
            Deployment::Redis => [
                &clients[..],
                &network,
                &server,
                &clocks,
                &[
                    EndSessions,
                    LoseData,
                    ForgetScripts,
                    RefuseWrites,
                    BusyScript,
                    ReadOnly,
                    NoSpace,
                ],
            ]
            .concat(),
            Deployment::Sentinel => [&clients[..], &server, &[Forget, FailOver]].concat(),
            Deployment::Cluster => [&clients[..], &server, &[Forget, FailOver, MoveSlots]].concat(),
            Deployment::Pair | Deployment::MysqlPair => {
                [&clients[..], &server, &[Forget, FailOver]].concat()
            }
            Deployment::Postgres | Deployment::Mysql => [
                &clients[..],
                &network,
                &server,
                &clocks,
                &[EndSessions, LockTable, VacuumTable, ReadOnly],
            ]
            .concat(),
            // Its clock is the machine's time since its start, which nobody can set.
            Deployment::Etcd => [
                &clients[..],
                &network,
                &server,
                &[Compact, Defragment, RevokeLeases, NoSpace],
            ]
            .concat()
            .into_iter()
            // Another cluster behind all addresses counts as a backup that was restored.
            .filter(|kind| *kind != OtherServer)
            .collect(),
            Deployment::Etcd3 => [
                &clients[..],
                &network,
                &server,
                &[
                    Compact,
                    Defragment,
                    RevokeLeases,
                    NoSpace,
                    MoveLeader,
                    IsolateMember,
                ],
            ]
            .concat(),
            Deployment::Zookeeper | Deployment::Redlock => [&clients[..], &network, &server]
                .concat()
                .into_iter()
                .filter(|kind| *kind != OtherServer)
                .collect(),
            // What the file's clock is, is the machine's: it moves for all clients at once.
            Deployment::Sqlite => [
                &clients[..],
                &clocks,
                &[LockFile, ReadFile, Checkpoint, VacuumFile],
            ]
            .concat(),
        }
    }

    /// Whether it is about packets, which takes a host for each client.
    pub(super) fn is_about_packets(self) -> bool {
        matches!(self, Self::LosePackets | Self::Unplug)
    }

    /// Whether a client stands still.
    pub(super) fn is_pause(self) -> bool {
        matches!(self, Self::PauseClient | Self::PauseClients)
    }
}

/// A fault that has been brought about.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Injected {
    /// As it was planned.
    #[serde(flatten)]
    pub planned: Planned,
    /// When it began.
    pub begin: u64,
    /// When it was over.
    pub end: u64,
    /// What shows that it has happened: how many processes stood still, pieces were lost,
    /// connections cut and so on. With 0 it did not happen.
    pub evidence: u64,
}

impl Site {
    /// Brings a fault about, and ends it.
    pub(super) async fn inject(&mut self, fault: Planned) -> Injected {
        let begin = now();
        let evidence = self.bring_about(&fault).await;
        self.heal();
        let end = now();
        // Whoever has lost the lock that way learns it before its lease is over.
        let longest = self.longest_lease().as_nanos() as u64;
        let acks = self.commands.options.acks;
        let cause = excuse(fault.kind, self.store, acks);
        let mut causes = Vec::from_iter(cause.map(|why| (begin, why)));
        if self.has_new_leader().await {
            causes.push((
                self.last_end,
                "a former leader of etcd may have ended leases",
            ));
        }
        self.excuses
            .extend(causes.into_iter().map(|(from, why)| Excuse {
                from,
                until: end + longest,
                // Those of another server are as large as its clock, at the time when it last handed the lock
                // over.
                tokens: fault.kind == Kind::OtherServer,
                why: why.into(),
            }));
        self.last_end = end;
        Injected {
            planned: fault,
            begin,
            end,
            evidence,
        }
    }

    /// Whether the cluster has elected a leader since the last time. The former one ends leases when
    /// it goes on after a while, though they are kept alive; `former-leader` shows it.
    async fn has_new_leader(&mut self) -> bool {
        let Servers::Etcd(cluster) = &self.server else {
            return false;
        };
        if cluster.size() == 1 {
            return false;
        }
        let before = std::mem::replace(&mut self.term, cluster.term().await);
        before != self.term
    }

    async fn bring_about(&mut self, fault: &Planned) -> u64 {
        match fault.kind {
            Kind::PauseClient | Kind::PauseClients => self.pause_clients(fault).await,
            Kind::KillClient | Kind::KillClients => self.kill_clients(fault),
            Kind::BlockClient => {
                let before = self.log.lock().blocked;
                self.clients[fault.client].tell("block");
                self.until(|log| log.blocked > before).await
            }
            Kind::DropAcquires => self.drop_acquires(fault).await,
            Kind::ClientClock => {
                let hour = if fault.everywhere {
                    3_600_000
                } else {
                    -3_600_000
                };
                self.client_clocks[fault.client].advance(hour);
                sleep(fault.duration()).await;
                let ahead = self.client_is_ahead(fault.client).await;
                self.client_clocks[fault.client].advance(-hour);
                u64::from(ahead.signum() == hour.signum() && ahead.abs() > hour.abs() / 2)
            }
            Kind::ForceRelease => self.force_release().await,
            Kind::PauseServer => u64::from(self.server.pause(fault.duration(), fault.dice).await),
            Kind::RestartServer => {
                // Of several servers another one takes over when it is away for long.
                let down = match self.store {
                    Deployment::Sentinel | Deployment::Cluster => fault.duration() * 2,
                    _ => fault.duration() / 2,
                };
                u64::from(self.server.crash(down, fault.dice).await)
            }
            Kind::ClockForward => self.move_clock(2000 + (fault.dice % 3000) as i64).await,
            Kind::ClockBack => self.move_clock(-(100 + (fault.dice % 900) as i64)).await,
            kind if kind >= Kind::DelayRequests && kind <= Kind::Refuse => {
                self.disturb_network(fault).await
            }
            Kind::LosePackets => {
                let percent = 10 + (fault.dice % 50) as u32;
                self.lose_packets(fault, &[(Way::In, percent), (Way::Out, percent)])
                    .await
            }
            Kind::Unplug => {
                let ways = [(Way::In, 100), (Way::Out, 100)];
                self.lose_packets(
                    fault,
                    [&ways[..], &ways[..1], &ways[1..]][fault.dice as usize % 3],
                )
                .await
            }
            Kind::OtherServer => self.lead_elsewhere(fault).await,
            _ => self.of_the_store(fault).await,
        }
    }

    fn victims(&self, fault: &Planned) -> Vec<usize> {
        let count = match fault.kind {
            Kind::PauseClients | Kind::KillClients => self.clients.len() / 2,
            _ => 1,
        };
        (fault.client..fault.client + count)
            .map(|client| client % self.clients.len())
            .collect()
    }

    async fn pause_clients(&mut self, fault: &Planned) -> u64 {
        let victims = self.victims(fault);
        // The worst moment is between looking and writing.
        let before = self.log.lock().hesitating;
        for &victim in &victims {
            self.clients[victim].tell("hesitate");
        }
        let all = before + victims.len() as u64;
        let ready = self.until(|log| log.hesitating >= all);
        let _ = tokio::time::timeout(Duration::from_millis(500), ready).await;
        for &victim in &victims {
            self.clients[victim].process.pause();
        }
        if fault.kind == Kind::PauseClients {
            sleep(self.time_to_expire()).await;
        }
        sleep(fault.duration()).await;
        let stopped = victims
            .iter()
            .filter(|victim| self.clients[**victim].process.is_stopped())
            .count();
        for &victim in &victims {
            self.clients[victim].process.resume();
        }
        if stopped == victims.len() {
            stopped as u64
        } else {
            0
        }
    }

    fn kill_clients(&mut self, fault: &Planned) -> u64 {
        let victims = self.victims(fault);
        for &victim in &victims {
            tokio::task::block_in_place(|| self.clients[victim].kill());
            self.start_client(victim);
        }
        victims.len() as u64
    }

    async fn drop_acquires(&mut self, fault: &Planned) -> u64 {
        let dropped = |log: &Log| log.refusals.get("dropped").copied().unwrap_or_default();
        let before = dropped(&self.log.lock());
        let begin = Instant::now();
        loop {
            self.clients[fault.client].tell("drop");
            sleep(Duration::from_millis(50)).await;
            let count = dropped(&self.log.lock()) - before;
            if count > 0 || begin.elapsed() > PATIENCE {
                return count;
            }
        }
    }

    /// Waits until the clients have told something; 0 when they do not.
    async fn until(&self, told: impl Fn(&Log) -> bool) -> u64 {
        let begin = Instant::now();
        while begin.elapsed() < PATIENCE {
            if told(&self.log.lock()) {
                return 1;
            }
            sleep(Duration::from_millis(10)).await;
        }
        0
    }

    /// By how many milliseconds a client's wall clock is ahead of this process'.
    async fn client_is_ahead(&mut self, client: usize) -> i64 {
        self.log.lock().ahead = None;
        self.clients[client].tell("clock");
        self.until(|log| log.ahead.is_some()).await;
        self.log.lock().ahead.unwrap_or_default()
    }

    /// Ends the grants of all locks that are held.
    async fn force_release(&mut self) -> u64 {
        let mut ended = 0;
        let begin = Instant::now();
        while ended == 0 && begin.elapsed() < PATIENCE {
            for key in 0..self.keys {
                let done = self.operator.force_release(lock_name(key), None).await;
                ended += u64::from(done.unwrap_or(false));
            }
        }
        ended
    }

    async fn move_clock(&mut self, by: i64) -> u64 {
        self.clock.advance(by);
        if by < 0 {
            let back = Duration::from_millis(by.unsigned_abs());
            self.caught_up = self.caught_up.max(Instant::now()) + back;
        }
        let begin = Instant::now();
        let mut moved = false;
        // A reply that was long under way tells the wrong time.
        while !moved && begin.elapsed() < PATIENCE {
            moved = (self.is_ahead().await - self.clock.ahead()).abs() < by.abs() / 2;
        }
        sleep(Duration::from_millis(200)).await;
        if moved { by.unsigned_abs() } else { 0 }
    }

    /// By how many milliseconds the clock that ends leases is ahead of this process'.
    async fn is_ahead(&mut self) -> i64 {
        match self.server.is_ahead().await {
            Some(millis) => millis,
            None => self.client_is_ahead(0).await,
        }
    }

    async fn disturb_network(&mut self, fault: &Planned) -> u64 {
        let hit: Vec<&Proxy> = if fault.everywhere {
            self.proxies.iter().flatten().collect()
        } else {
            self.proxies[fault.client].iter().collect()
        };
        // Clients that have just been cut off come back first.
        let begin = Instant::now();
        while hit.iter().all(|proxy| proxy.open() == 0) && begin.elapsed() < PATIENCE {
            sleep(Duration::from_millis(10)).await;
        }
        let before: Vec<u64> = hit
            .iter()
            .map(|proxy| happened(fault.kind, proxy))
            .collect();
        let mut ended = 0;
        for proxy in &hit {
            let (faults, some) = (proxy.faults(), fault.dice % 200);
            let delay = Duration::from_millis(5 + fault.dice % 300);
            match fault.kind {
                Kind::DelayRequests => faults.delay_requests(delay),
                Kind::DelayReplies => faults.delay_replies(delay),
                Kind::Blackhole => faults.blackhole(true),
                Kind::HoldRequests => faults.hold_requests(true),
                // What is lost in the middle of a stream is the rest of it as well: to take one
                // reply out and let the next through is what no network does.
                Kind::HoldReplies | Kind::LoseReplies => faults.hold_replies(true),
                Kind::CutRequests => faults.cut_requests_after(some),
                Kind::CutReplies => faults.cut_replies_after(some),
                Kind::Refuse => {
                    faults.refuse(true);
                    proxy.reset_all();
                }
                Kind::Close => {
                    ended += proxy.open();
                    proxy.close_all();
                }
                Kind::Forget => {
                    ended += proxy.open();
                    proxy.forget_all();
                }
                _ => {
                    ended += proxy.open();
                    proxy.reset_all();
                }
            }
        }
        sleep(fault.duration()).await;
        if matches!(fault.kind, Kind::Reset | Kind::Close | Kind::Forget) {
            return ended;
        }
        // Under load it happens soon.
        let begin = Instant::now();
        let count = loop {
            let after = hit.iter().map(|proxy| happened(fault.kind, proxy));
            let count = after
                .zip(&before)
                .map(|(after, before)| after - before)
                .sum();
            if count > 0 || begin.elapsed() > PATIENCE {
                break count;
            }
            sleep(Duration::from_millis(10)).await;
        };
        if fault.kind == Kind::LoseReplies {
            for proxy in &hit {
                proxy.reset_all();
            }
            // What was held must not come through after all.
            sleep(Duration::from_millis(50)).await;
        }
        count
    }

    /// Has connections lead to another server for a while; how many were opened there.
    async fn lead_elsewhere(&mut self, fault: &Planned) -> u64 {
        // Tokens follow the clock on both servers, so that it must not be behind: see docs/stores/.
        sleep_until(self.caught_up).await;
        if self.other.is_none() {
            let other = Servers::start_for_faults(self.store, &self.clock);
            // It is as ready for locks as the first one.
            let opened = distlock::connect(&other.url()).await;
            opened.expect("the other server opens");
            self.other = Some(other);
        }
        let hit = if fault.everywhere {
            &self.proxies[..]
        } else {
            &self.proxies[fault.client..=fault.client]
        };
        // Of several members only the first: with all of them the cluster would have been replaced.
        let lead_to = |server: &Servers| {
            for own in hit {
                for (proxy, address) in own.iter().zip(server.addresses()).take(1) {
                    proxy.retarget(address);
                    proxy.reset_all();
                }
            }
        };
        let opened = || -> u64 { hit.iter().map(|own| own[0].opened()).sum() };
        let before = opened();
        self.other.as_ref().map(lead_to);
        let begin = Instant::now();
        sleep(fault.duration()).await;
        // A client of another member has no reason to connect to the first.
        while opened() == before && begin.elapsed() < PATIENCE {
            hit.iter().flatten().for_each(Proxy::reset_all);
            sleep(fault.duration()).await;
        }
        let led = opened() - before;
        lead_to(&self.server);
        led
    }

    async fn lose_packets(&mut self, fault: &Planned, ways: &[(Way, u32)]) -> u64 {
        let Some(host) = self.hosts.get(fault.client) else {
            return 0;
        };
        // A client that backs off, or waits for a retransmission after an earlier fault, can be silent for longer
        // than the fault lasts.
        let begin = Instant::now();
        loop {
            for (way, percent) in ways {
                host.lose(*way, *percent).expect("packets can be lost");
            }
            sleep(fault.duration()).await;
            let lost = host.heal().expect("packets get through again");
            if lost > 0 || begin.elapsed() > PATIENCE {
                return lost;
            }
        }
    }

    /// Ends what a fault has left on.
    fn heal(&self) {
        for proxy in self.proxies.iter().flatten() {
            proxy.faults().heal();
        }
    }
}

/// How long it may take until a fault happens.
pub(super) const PATIENCE: Duration = Duration::from_secs(60);

/// How often it has happened at a proxy.
fn happened(kind: Kind, proxy: &Proxy) -> u64 {
    let faults = proxy.faults();
    match kind {
        Kind::CutRequests | Kind::CutReplies => faults.cuts(),
        Kind::Refuse => faults.refused(),
        _ => faults.late(),
    }
}

/// Why two may hold a lock after this, as the guarantees say.
fn excuse(kind: Kind, store: Deployment, acks: u8) -> Option<&'static str> {
    match (kind, store) {
        (
            Kind::FailOver | Kind::PauseServer | Kind::RestartServer,
            Deployment::Sentinel | Deployment::Cluster,
        ) if acks == 0 => Some("the new master had not got the last writes"),
        (Kind::ForceRelease, _) => Some("an operator ended the grant"),
        (Kind::RevokeLeases, _) => Some("an operator revoked the lease"),
        (Kind::LoseData, _) => Some("the server lost its data"),
        // A member of another cluster than the others is refused.
        (Kind::OtherServer, Deployment::Etcd3) => None,
        (Kind::OtherServer, _) => Some("the address led to another server"),
        (Kind::ClockForward, Deployment::Sqlite) => Some("the machine's clock was set forward"),
        (Kind::ClockForward, _) => Some("the server's clock was set forward"),
        _ => None,
    }
}
