use super::*;
use crate::{Asker, FencingToken, Holder};

const MS: Duration = Duration::from_millis(1);

/// A gate in front of a simulated FIFO queue.
#[derive(Default)]
struct Stage {
    gate: Gate,
    now: Moment,
    calls: Vec<Call>,
    /// The calls in the store's queue, in order.
    queue: Vec<(u64, Rank)>,
    /// How many waiters of other clients the store reports.
    others: u32,
    holder: Option<OwnerId>,
}

impl Stage {
    fn new() -> Self {
        let now = Moment::default() + 10_000 * MS;
        Self {
            now,
            ..Self::default()
        }
    }

    fn call(&self, wait: Duration) -> Call {
        Call {
            started: self.now,
            deadline: self.now + wait,
            mode: Mode::Exclusive,
            owner: None,
            is_holder: false,
        }
    }

    /// Returns the id of the call, and whether it is admitted at once.
    fn arrive(&mut self, call: Call) -> (u64, bool) {
        let id = self.calls.len() as u64;
        self.calls.push(call);
        let admitted = self.gate.arrive(id, call);
        let closed = |mut it: oneshot::Receiver<()>| {
            it.try_recv() == Err(oneshot::error::TryRecvError::Closed)
        };
        (id, admitted.is_none_or(closed))
    }

    fn arrive_all(&mut self, count: usize, wait: Duration) {
        for _ in 0..count {
            self.arrive(self.call(wait));
        }
    }

    /// The store queues every first attempt, also those that are admitted as a result.
    fn answer(&mut self) {
        while let Some(id) = self.gate.entering.iter().min().copied() {
            let queued = self.others + self.queue.len() as u32 + 1;
            let rank = self
                .gate
                .queued
                .insert(id, None, queued, &Default::default());
            self.queue.push((id, rank));
            let holder = self.holder.map(|owner| Holder {
                owner,
                asker: Asker::this_process(None).unwrap().into(),
                token: FencingToken::new(1).unwrap(),
                holds: 1,
                held_for: MS,
                remaining: MS,
                revocation: None,
            });
            let busy = Busy {
                holder,
                queued,
                ..Busy::default()
            };
            self.gate.refused(id, &busy, self.now);
        }
    }

    fn pass(&mut self, time: Duration) {
        let end = self.now + time;
        while self.now < end {
            self.now = self.now + TICK;
            self.gate.admit(self.now);
            self.answer();
        }
    }

    fn grant(&mut self) -> u64 {
        let (id, rank) = self.queue.remove(0);
        let call = self.calls[id as usize];
        self.gate.granted(id, &call, Some(rank), self.now);
        self.answer();
        id
    }

    fn give_up(&mut self, id: u64) {
        let index = self.queue.iter().position(|(queued, _)| *queued == id);
        let rank = index.map(|index| self.queue.remove(index).1);
        let call = self.calls[id as usize];
        self.gate.gave_up(id, &call, rank, self.now);
    }

    /// Puts the gate into overload: waiters give up after 100 ms.
    fn overload(&mut self) {
        let first = self.calls.len() as u64;
        self.arrive_all(OVERLOAD_FROM as usize, 100 * MS);
        self.answer();
        self.pass(100 * MS);
        (first..self.calls.len() as u64).for_each(|id| self.give_up(id));
        assert!(self.gate.overload.is_on(self.now));
        self.pass(TICK);
    }

    fn ids(&self) -> Vec<u64> {
        self.queue.iter().map(|(id, _)| *id).collect()
    }
}

#[test]
fn a_burst_is_paced_from_64_on_and_all_of_it_reaches_the_queue_in_order() {
    let mut stage = Stage::new();
    stage.arrive_all(5000, Duration::MAX);
    assert_eq!(stage.gate.entering.len(), BURST);
    stage.answer();
    stage.pass(GROWTH);
    assert!((150..200).contains(&stage.queue.len()));
    stage.pass(4 * GROWTH);
    assert_eq!(stage.ids(), Vec::from_iter(0..5000));
}

#[test]
fn grants_do_not_slow_the_growth_of_the_queue() {
    let mut stage = Stage::new();
    stage.arrive_all(1000, Duration::MAX);
    stage.answer();
    for expected in 0..100 {
        assert_eq!(stage.grant(), expected);
        stage.pass(TICK);
    }
    assert!(stage.queue.len() > 150);
}

#[test]
fn waiters_wait_for_a_slow_store_but_readers_do_not() {
    for (mode, is_admitted) in [(Mode::Exclusive, false), (Mode::READ, true)] {
        let mut stage = Stage::new();
        stage.arrive_all(1, Duration::MAX);
        stage.now = stage.now + PROMPT;
        let call = stage.call(Duration::MAX);
        assert_eq!(stage.arrive(Call { mode, ..call }).1, is_admitted);
        stage.answer();
        assert_eq!(stage.ids(), [0, 1]);
    }
}

#[test]
fn readers_that_are_granted_at_once_keep_a_full_burst_in_flight() {
    let mut stage = Stage::new();
    let reader = Call {
        mode: Mode::READ,
        ..stage.call(Duration::MAX)
    };
    for _ in 0..1000 {
        stage.arrive(reader);
    }
    for _ in 0..10 {
        assert_eq!(stage.gate.entering.len(), BURST);
        for id in stage.gate.entering.clone() {
            stage.gate.granted(id, &reader, None, stage.now);
        }
    }
}

#[test]
fn a_few_waiters_that_give_up_change_nothing() {
    let mut stage = Stage::new();
    stage.arrive_all(20, 1000 * MS);
    stage.answer();
    (0..3).for_each(|id| stage.give_up(id));
    assert!(stage.arrive(stage.call(1000 * MS)).1);
}

#[test]
fn in_overload_a_short_queue_is_filled_by_latest_deadline() {
    let mut stage = Stage::new();
    stage.overload();
    stage.arrive_all(SHORT_QUEUE, 100 * MS);
    let (longer, _) = stage.arrive(stage.call(200 * MS));
    stage.arrive_all(100, 100 * MS);
    stage.answer();
    assert_eq!(stage.queue.len(), SHORT_QUEUE);
    let newest = stage.calls.len() as u64 - 1;
    for expected in [longer, newest, newest - 1] {
        stage.grant();
        assert_eq!(stage.ids()[SHORT_QUEUE - 1..], [expected]);
    }
}

#[test]
fn calls_that_give_up_at_once_get_one_slot_per_tick() {
    let mut stage = Stage::new();
    stage.overload();
    let mut admitted = 0;
    for _ in 0..1000 {
        let (id, is_admitted) = stage.arrive(stage.call(Duration::MAX));
        admitted += u32::from(is_admitted);
        stage.give_up(id);
    }
    assert_eq!(admitted, 1);
}

#[test]
fn a_patient_waiter_with_the_same_deadline_does_not_starve() {
    let mut stage = Stage::new();
    stage.overload();
    stage.arrive_all(SHORT_QUEUE, Duration::MAX);
    let (patient, _) = stage.arrive(stage.call(Duration::MAX));
    stage.pass(200 * MS);
    stage.arrive_all(100, Duration::MAX);
    stage.grant();
    stage.grant();
    assert_eq!(stage.ids()[2..], [patient, patient + 100]);
}

#[test]
fn overload_ends_when_nobody_gives_up_any_more() {
    let mut stage = Stage::new();
    stage.overload();
    stage.arrive_all(40, Duration::MAX);
    stage.pass(OVERLOAD_FOR + TICK);
    assert_eq!(stage.ids(), Vec::from_iter(4..44));
}

#[test]
fn among_many_clients_each_sends_one_waiter_and_pauses() {
    let mut stage = Stage::new();
    stage.overload();
    stage.now = stage.now + 900 * MS;
    stage.arrive_all(1, Duration::MAX);
    stage.others = 100;
    stage.answer();
    stage.arrive_all(10, Duration::MAX);
    stage.answer();
    assert_eq!(stage.queue.len(), 1);
    stage.grant();
    assert!(stage.queue.is_empty());
    stage.pass(MAX_PAUSE);
    assert!(!stage.queue.is_empty());
}

#[test]
fn a_call_that_is_not_polled_loses_its_slot() {
    let mut stage = Stage::new();
    stage.arrive_all(BURST + 1, Duration::MAX);
    stage.gate.admit(stage.now + STALL - MS);
    assert_eq!(stage.gate.backlog.len(), 1);
    stage.gate.admit(stage.now + STALL);
    assert!(stage.gate.backlog.is_empty());
}

#[test]
fn holders_are_not_held_back() {
    let mut stage = Stage::new();
    let [holder, member, stranger] = [(); 3].map(|()| OwnerId::random());
    stage.holder = Some(holder);
    stage.overload();
    stage.arrive_all(10, Duration::MAX);
    stage.answer();
    let call = stage.call(Duration::MAX);
    let of = |owner| Call {
        owner: Some(owner),
        ..call
    };
    let upgrade = Call {
        is_holder: true,
        ..call
    };
    assert!(stage.arrive(of(holder)).1 && stage.arrive(upgrade).1);
    assert!(!stage.gate.start_lookup(stage.now));
    assert!(!stage.arrive(of(member)).1 && !stage.arrive(of(stranger)).1);
    assert!(stage.gate.start_lookup(stage.now) && !stage.gate.start_lookup(stage.now));
    stage.gate.finish_lookup(Some(vec![member]), stage.now);
    assert_eq!(stage.gate.backlog.of_owner(member), None);
    assert!(stage.gate.backlog.of_owner(stranger).is_some());
}
