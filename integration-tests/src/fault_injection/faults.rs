//! The kinds of faults, how to inject them, and how to verify that they took effect.

use std::time::Duration;

use clap::ValueEnum;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, sleep_until};

use super::{Harness, fleet::EventLog, lock_name, schedule::PlannedFault};
use crate::{
    checker::AllowedOverlap,
    deployment::{Deployment, Servers},
    history::now,
    host::Direction,
    proxy::Proxy,
};

/// A kind of fault.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, ValueEnum, Serialize, Deserialize,
)]
#[serde(rename_all = "kebab-case")]
pub enum Kind {
    /// one client is paused (SIGSTOP)
    PauseClient,
    /// half of the clients are paused until their leases have expired
    PauseClients,
    /// one client is killed and replaced
    KillClient,
    /// half of the clients are killed
    KillClients,
    /// the runtime of one client is blocked
    BlockClient,
    /// one client cancels all its acquires in flight
    DropAcquires,
    /// the wall clock of one client jumps back or forward by an hour
    ClientClock,
    /// an operator force-releases all exclusive locks
    ForceRelease,

    /// requests are delayed
    DelayRequests,
    /// replies are delayed
    DelayReplies,
    /// traffic stalls in both directions
    Blackhole,
    /// requests stall
    HoldRequests,
    /// replies stall
    HoldReplies,
    /// connections are reset
    Reset,
    /// connections are closed
    Close,
    /// connections are dropped silently, as by a firewall
    Forget,
    /// requests are applied, but connections are reset before the replies arrive
    LoseReplies,
    /// connections are cut in the middle of a request
    CutRequests,
    /// connections are cut in the middle of a reply
    CutReplies,
    /// connections are reset, and new ones refused
    Refuse,

    /// one client's host loses many packets, which TCP retransmits
    LosePackets,
    /// one client's host loses all packets, in one direction or both
    Unplug,

    /// the replies to one holder take longer than the store's timeout
    SlowStore,
    /// the server is paused (SIGSTOP)
    PauseServer,
    /// the server is killed and restarts with its data
    RestartServer,
    /// the server's clock is set forward by 2 to 5 s
    ClockForward,
    /// the server's clock is set back by up to a second
    ClockBack,
    /// the server terminates the client sessions
    EndSessions,
    /// the server becomes read-only
    ReadOnly,
    /// the server has no space left
    NoSpace,
    /// the server's address leads to another server, for one client or all
    OtherServer,

    /// Redis loses all its data
    LoseData,
    /// Redis flushes its script cache
    ForgetScripts,
    /// Redis pauses writes for a while
    RefuseWrites,
    /// Redis is busy with another client's script
    BusyScript,
    /// a replica is promoted
    FailOver,
    /// locks of a Redis cluster move to another node
    MoveSlots,

    /// another session locks the SQL table against writes
    LockTable,
    /// the SQL table is vacuumed or rebuilt
    VacuumTable,

    /// the history of etcd is compacted
    Compact,
    /// an etcd member is defragmented
    Defragment,
    /// an operator revokes the leases of all locks
    RevokeLeases,
    /// another member of etcd becomes the leader
    MoveLeader,
    /// an etcd member is partitioned from its peers, but not from the clients
    IsolateMember,

    /// another program holds SQLite's write lock
    LockFile,
    /// another program keeps a read transaction open on SQLite
    ReadFile,
    /// another program checkpoints and truncates SQLite's WAL
    Checkpoint,
    /// another program runs VACUUM on SQLite
    VacuumFile,
}

impl Kind {
    /// Returns the kinds of faults that apply to a deployment.
    pub fn of(store: Deployment) -> Vec<Self> {
        use Kind::{
            Blackhole, BlockClient, BusyScript, Checkpoint, ClientClock, ClockBack, ClockForward,
            Close, Compact, CutReplies, CutRequests, Defragment, DelayReplies, DelayRequests,
            DropAcquires, EndSessions, FailOver, ForceRelease, Forget, ForgetScripts, HoldReplies,
            HoldRequests, IsolateMember, KillClient, KillClients, LockFile, LockTable, LoseData,
            LosePackets, LoseReplies, MoveLeader, MoveSlots, NoSpace, OtherServer, PauseClient,
            PauseClients, PauseServer, ReadFile, ReadOnly, Refuse, RefuseWrites, Reset,
            RestartServer, RevokeLeases, SlowStore, Unplug, VacuumFile, VacuumTable,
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
        let server = [ClientClock, SlowStore, PauseServer, RestartServer];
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
            // No server clock faults: etcd times leases with the monotonic clock, which cannot be set.
            Deployment::Etcd => [
                &clients[..],
                &network,
                &server,
                &[Compact, Defragment, RevokeLeases, NoSpace],
            ]
            .concat()
            .into_iter()
            // A client treats a different cluster behind all its addresses as a restored backup.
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
            // SQLite uses the machine's clock, so a clock fault affects all clients at once.
            Deployment::Sqlite => [
                &clients[..],
                &clocks,
                &[LockFile, ReadFile, Checkpoint, VacuumFile],
            ]
            .concat(),
        }
    }

    /// Whether the fault drops packets, which needs a network namespace for each client.
    pub(super) fn drops_packets(self) -> bool {
        matches!(self, Self::LosePackets | Self::Unplug)
    }

    /// Whether the fault pauses clients.
    pub(super) fn is_pause(self) -> bool {
        matches!(self, Self::PauseClient | Self::PauseClients)
    }
}

/// The record of an injected fault.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct InjectedFault {
    /// The fault's entry in the schedule.
    #[serde(flatten)]
    pub planned: PlannedFault,
    /// When the fault began.
    pub begin: u64,
    /// When the fault ended.
    pub end: u64,
    /// The number of observed effects, such as paused processes, lost packets or reset connections. 0 means that the
    /// fault had no effect.
    pub evidence: u64,
}

impl Harness {
    /// Injects a fault, heals it, and records the overlaps that it allows.
    pub(super) async fn inject(&mut self, fault: PlannedFault) -> InjectedFault {
        let begin = now();
        let evidence = self.apply_fault(&fault).await;
        self.heal();
        let end = now();
        // A holder that lost its lock to the fault notices within one lease.
        let longest = self.longest_lease().as_nanos() as u64;
        let acks = self.commands.options.acks;
        let cause = overlap_reason(fault.kind, self.store, acks);
        let mut causes = Vec::from_iter(cause.map(|why| (begin, why)));
        if self.has_new_leader().await {
            causes.push((
                self.last_end,
                "a former leader of etcd may have ended leases",
            ));
        }
        self.allowed_overlaps
            .extend(causes.into_iter().map(|(from, why)| AllowedOverlap {
                from,
                until: end + longest,
                // Another server derives a token from its clock at its last handover, so tokens may decrease.
                tokens: fault.kind == Kind::OtherServer,
                why: why.into(),
            }));
        self.last_end = end;
        InjectedFault {
            planned: fault,
            begin,
            end,
            evidence,
        }
    }

    /// Whether etcd has elected a leader since the last call. A former leader that resumes can revoke leases that are
    /// being kept alive; `campaign former-leader` reproduces this.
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

    async fn apply_fault(&mut self, fault: &PlannedFault) -> u64 {
        match fault.kind {
            Kind::PauseClient | Kind::PauseClients => self.pause_clients(fault).await,
            Kind::KillClient | Kind::KillClients => self.kill_clients(fault),
            Kind::BlockClient => {
                let before = self.log.lock().blocked;
                self.clients[fault.client].send("block");
                self.wait_for_log(|log| log.blocked > before).await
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
                let ahead = self.client_clock_offset_ms(fault.client).await;
                self.client_clocks[fault.client].advance(-hour);
                u64::from(ahead.signum() == hour.signum() && ahead.abs() > hour.abs() / 2)
            }
            Kind::ForceRelease => self.force_release().await,
            Kind::SlowStore => self.slow_down_store(fault).await,
            Kind::PauseServer => u64::from(self.server.pause(fault.duration(), fault.dice).await),
            Kind::RestartServer => {
                // Stay down long enough to trigger a failover.
                let down = match self.store {
                    Deployment::Sentinel | Deployment::Cluster => fault.duration() * 2,
                    _ => fault.duration() / 2,
                };
                u64::from(self.server.crash(down, fault.dice).await)
            }
            Kind::ClockForward => self.move_clock(2000 + (fault.dice % 3000) as i64).await,
            Kind::ClockBack => self.move_clock(-(100 + (fault.dice % 900) as i64)).await,
            kind if kind >= Kind::DelayRequests && kind <= Kind::Refuse => {
                self.inject_network_fault(fault).await
            }
            Kind::LosePackets => {
                let percent = 10 + (fault.dice % 50) as u32;
                self.lose_packets(
                    fault,
                    &[(Direction::In, percent), (Direction::Out, percent)],
                )
                .await
            }
            Kind::Unplug => {
                let directions = [(Direction::In, 100), (Direction::Out, 100)];
                self.lose_packets(
                    fault,
                    [&directions[..], &directions[..1], &directions[1..]][fault.dice as usize % 3],
                )
                .await
            }
            Kind::OtherServer => self.redirect_to_other_server(fault).await,
            _ => self.inject_store_fault(fault).await,
        }
    }

    fn victims(&self, fault: &PlannedFault) -> Vec<usize> {
        let count = match fault.kind {
            Kind::PauseClients | Kind::KillClients => self.clients.len() / 2,
            _ => 1,
        };
        (fault.client..fault.client + count)
            .map(|client| client % self.clients.len())
            .collect()
    }

    async fn pause_clients(&mut self, fault: &PlannedFault) -> u64 {
        let victims = self.victims(fault);
        // Pause at the worst moment: between the last check of the guard and the write.
        let before = self.log.lock().hesitating;
        for &victim in &victims {
            self.clients[victim].send("hesitate");
        }
        let all = before + victims.len() as u64;
        let ready = self.wait_for_log(|log| log.hesitating >= all);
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

    fn kill_clients(&mut self, fault: &PlannedFault) -> u64 {
        let victims = self.victims(fault);
        for &victim in &victims {
            tokio::task::block_in_place(|| self.clients[victim].kill());
            self.start_client(victim);
        }
        victims.len() as u64
    }

    async fn drop_acquires(&mut self, fault: &PlannedFault) -> u64 {
        let dropped = |log: &EventLog| log.refusals.get("dropped").copied().unwrap_or_default();
        let before = dropped(&self.log.lock());
        let begin = Instant::now();
        loop {
            self.clients[fault.client].send("drop");
            sleep(Duration::from_millis(50)).await;
            let count = dropped(&self.log.lock()) - before;
            if count > 0 || begin.elapsed() > PATIENCE {
                return count;
            }
        }
    }

    /// Polls the clients' log until the condition holds. Returns 1 if it does, and 0 after a timeout.
    async fn wait_for_log(&self, condition: impl Fn(&EventLog) -> bool) -> u64 {
        let begin = Instant::now();
        while begin.elapsed() < PATIENCE {
            if condition(&self.log.lock()) {
                return 1;
            }
            sleep(Duration::from_millis(10)).await;
        }
        0
    }

    /// Returns how far a client's wall clock is ahead of ours, in milliseconds.
    async fn client_clock_offset_ms(&mut self, client: usize) -> i64 {
        self.log.lock().ahead = None;
        self.clients[client].send("clock");
        self.wait_for_log(|log| log.ahead.is_some()).await;
        self.log.lock().ahead.unwrap_or_default()
    }

    /// Force-releases all exclusive locks, and returns how many were held.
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
        // A slow reply skews the measurement, so repeat it.
        while !moved && begin.elapsed() < PATIENCE {
            moved = (self.clock_offset_ms().await - self.clock.offset_ms()).abs() < by.abs() / 2;
        }
        sleep(Duration::from_millis(200)).await;
        if moved { by.unsigned_abs() } else { 0 }
    }

    /// Returns how far the clock that expires leases is ahead of ours, in milliseconds.
    async fn clock_offset_ms(&mut self) -> i64 {
        match self.server.clock_offset_ms().await {
            Some(millis) => millis,
            None => self.client_clock_offset_ms(0).await,
        }
    }

    async fn inject_network_fault(&mut self, fault: &PlannedFault) -> u64 {
        let affected: Vec<&Proxy> = if fault.everywhere {
            self.proxies.iter().flatten().collect()
        } else {
            self.proxies[fault.client].iter().collect()
        };
        // Wait for the clients to reconnect after the previous fault.
        let begin = Instant::now();
        while affected.iter().all(|proxy| proxy.open() == 0) && begin.elapsed() < PATIENCE {
            sleep(Duration::from_millis(10)).await;
        }
        let before: Vec<u64> = affected
            .iter()
            .map(|proxy| effect_count(fault.kind, proxy))
            .collect();
        let mut ended = 0;
        for proxy in &affected {
            let (faults, some) = (proxy.faults(), fault.dice % 200);
            let delay = Duration::from_millis(5 + fault.dice % 300);
            match fault.kind {
                Kind::DelayRequests => faults.delay_requests(delay),
                Kind::DelayReplies => faults.delay_replies(delay),
                Kind::Blackhole => faults.blackhole(true),
                Kind::HoldRequests => faults.hold_requests(true),
                // TCP cannot lose one reply and deliver the next, so `LoseReplies` holds all replies and then resets
                // the connection.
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
        // Wait until the fault has affected some traffic.
        let begin = Instant::now();
        let count = loop {
            let after = affected.iter().map(|proxy| effect_count(fault.kind, proxy));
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
            for proxy in &affected {
                proxy.reset_all();
            }
            // Let the resets take effect before healing, or the held replies would be delivered.
            sleep(Duration::from_millis(50)).await;
        }
        count
    }

    /// Redirects connections to another server for a while, and returns how many were opened to it.
    async fn redirect_to_other_server(&mut self, fault: &PlannedFault) -> u64 {
        // Both servers derive tokens from the clock, so wait until it has made up for any backward step (see
        // docs/stores/).
        sleep_until(self.caught_up).await;
        if self.other.is_none() {
            let other = Servers::start_for_faults(self.store, &self.clock);
            // Connect once, so that the new server has its schema too.
            let opened = distlock::connect(&other.url()).await;
            opened.expect("the other server opens");
            self.other = Some(other);
        }
        let affected = if fault.everywhere {
            &self.proxies[..]
        } else {
            &self.proxies[fault.client..=fault.client]
        };
        // Redirect only the first member. Redirecting all would amount to replacing the cluster.
        let redirect_to = |server: &Servers| {
            for own in affected {
                for (proxy, address) in own.iter().zip(server.addresses()).take(1) {
                    proxy.retarget(address);
                    proxy.reset_all();
                }
            }
        };
        let opened = || -> u64 { affected.iter().map(|own| own[0].opened()).sum() };
        let before = opened();
        self.other.as_ref().map(redirect_to);
        let begin = Instant::now();
        sleep(fault.duration()).await;
        // A client of another member has no reason to connect to the first.
        while opened() == before && begin.elapsed() < PATIENCE {
            affected.iter().flatten().for_each(Proxy::reset_all);
            sleep(fault.duration()).await;
        }
        let redirected = opened() - before;
        redirect_to(&self.server);
        redirected
    }

    async fn lose_packets(&mut self, fault: &PlannedFault, directions: &[(Direction, u32)]) -> u64 {
        let Some(host) = self.hosts.get(fault.client) else {
            return 0;
        };
        // A client that backs off, or waits for a retransmission after an earlier fault, can be silent for longer
        // than the fault lasts.
        let begin = Instant::now();
        loop {
            for (direction, percent) in directions {
                host.lose(*direction, *percent)
                    .expect("nft adds the packet loss rule");
            }
            sleep(fault.duration()).await;
            let lost = host.heal().expect("nft removes the packet loss rules");
            if lost > 0 || begin.elapsed() > PATIENCE {
                return lost;
            }
        }
    }

    /// Clears the faults of all proxies.
    fn heal(&self) {
        for proxy in self.proxies.iter().flatten() {
            proxy.faults().heal();
        }
    }
}

/// How long to wait for a fault to take effect.
pub(super) const PATIENCE: Duration = Duration::from_secs(60);

/// Returns the proxy's counter for the effects of this kind of fault.
fn effect_count(kind: Kind, proxy: &Proxy) -> u64 {
    let faults = proxy.faults();
    match kind {
        Kind::CutRequests | Kind::CutReplies => faults.cuts(),
        Kind::Refuse => faults.refused(),
        _ => faults.late(),
    }
}

/// Returns the documented reason why a lock may have two holders after this fault, if there is one.
fn overlap_reason(kind: Kind, store: Deployment, acks: u8) -> Option<&'static str> {
    match (kind, store) {
        (
            Kind::FailOver | Kind::PauseServer | Kind::RestartServer,
            Deployment::Sentinel | Deployment::Cluster,
        ) if acks == 0 => Some("the new master had not got the last writes"),
        (Kind::ForceRelease, _) => Some("an operator ended the grant"),
        (Kind::RevokeLeases, _) => Some("an operator revoked the lease"),
        (Kind::LoseData, _) => Some("the server lost its data"),
        // The client rejects a member that belongs to a different cluster.
        (Kind::OtherServer, Deployment::Etcd3) => None,
        (Kind::OtherServer, _) => Some("the address led to another server"),
        (Kind::ClockForward, Deployment::Sqlite) => Some("the machine's clock was set forward"),
        (Kind::ClockForward, _) => Some("the server's clock was set forward"),
        _ => None,
    }
}
