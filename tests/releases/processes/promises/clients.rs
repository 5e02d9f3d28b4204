//! The clients. Each starts a task, and aims requests at one of the task's transitions.

use std::rc::Rc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

use super::cluster::{Cluster, Node, PATIENCE};
use super::dice::Dice;
use super::protocol::{
    AUCTION, Answer, Call, Command, Effect, End, FINISH, Plan, QUIET, SLEEP, WORK,
};

/// How long a client waits for the transition at which it aims. A fault may have prevented it.
const AIMING: Duration = Duration::from_secs(4);
/// A task that looks for signals stays on its node for this long before a store takes it.
const STAY: Duration = Duration::from_secs(2);
/// The number of tasks that one command by filter is aimed at.
const GROUP: usize = 12;
/// The jobs of a rush, and the time between two of them.
const RUSH: (usize, Duration) = (120, Duration::from_millis(15));

#[derive(Clone, Copy, Debug)]
pub enum Aim {
    Start,
    Admission,
    FallingAsleep,
    Waking,
    Signalled,
    Move,
    LastStep,
    Failure,
}

impl Aim {
    pub const ALL: [Self; 8] = [
        Self::Start,
        Self::Admission,
        Self::FallingAsleep,
        Self::Waking,
        Self::Signalled,
        Self::Move,
        Self::LastStep,
        Self::Failure,
    ];
    pub const BY_FILTER: [Self; 4] =
        [Self::Admission, Self::FallingAsleep, Self::Waking, Self::Failure];

    /// Whether the client needs [`SLEEP`] more than the others.
    pub const fn is_slow(self) -> bool {
        matches!(self, Self::Waking)
    }
}

pub struct Client {
    pub cluster: Rc<Cluster>,
    pub dice: Dice,
    /// A task's name, or a group's prefix.
    pub target: String,
}

impl Client {
    pub fn fork(&mut self, target: String) -> Self {
        Self { cluster: self.cluster.clone(), dice: self.dice.fork(), target }
    }

    /// Starts one task, and sends it requests.
    pub async fn one_task(mut self, aim: Aim) {
        let plan = self.plan(aim);
        let delay = self.delay(aim);
        let due = Instant::now() + delay;
        if self.start(plan, delay).await {
            self.aim(aim, due, &self.target.clone()).await;
        }
    }

    /// Starts a group of tasks together, and sends them commands by filter.
    pub async fn one_group(mut self, aim: Aim) {
        let (plan, delay, mut starts) = (self.plan(aim), self.delay(aim), JoinSet::new());
        let due = Instant::now() + delay;
        for number in 0..GROUP {
            let mut member = self.fork(format!("{}{number}", self.target));
            starts.spawn_local(async move { member.start(plan, delay).await });
        }
        starts.join_all().await;
        // A filter leaves out the tasks of the millisecond in which it is sent.
        sleep(Duration::from_millis(2)).await;
        self.aim(aim, due, &format!("{}{}", self.target, GROUP / 2)).await;
    }

    /// Enqueues so many jobs that the nodes get busy, and keep the later ones out of gossip. Some get requests.
    pub async fn one_rush(mut self) {
        let mut jobs = JoinSet::new();
        for number in 0..RUSH.0 {
            let mut job = self.fork(format!("{}-{number}", self.target));
            jobs.spawn_local(async move {
                let answer = job.ask(Call::Enqueue(Plan::Brief, 0)).await;
                if !matches!(answer, Answer::Refused(_)) && job.dice.one_in(3) {
                    job.burst(None).await;
                }
            });
            sleep(RUSH.1).await;
        }
        jobs.join_all().await;
    }

    /// Starts a flow with undos. Most are cancelled: in a step, asleep or paused.
    pub async fn one_booking(mut self) {
        if !self.start(Plan::Books, Duration::ZERO).await
            || !self.cluster.has_had(&self.target, Effect::Step(0), AIMING).await
        {
            return;
        }
        let asleep = if self.dice.one_in(3) { STAY } else { Duration::ZERO };
        sleep(asleep + self.dice.millis(WORK.as_millis() as u64 * 5)).await;
        if self.dice.one_in(4) {
            return self.burst(None).await;
        }
        if self.dice.one_in(3) {
            self.command(Command::Pause).await;
            sleep(self.dice.millis(1000)).await;
        }
        self.command(Command::Cancel).await;
    }

    /// Sends a digest signals until the given time. Each is aimed at the end of the run before it.
    pub async fn one_digest(mut self, end: Instant) {
        let mut value = self.cluster.unique();
        while Instant::now() < end {
            self.ask(Call::FollowUp(value)).await;
            let pause = self.dice.pick(&[QUIET, QUIET + WORK, QUIET * 6]);
            sleep(self.dice.around(pause)).await;
            // The others are repeated, with their keys.
            if !self.dice.one_in(4) {
                value = self.cluster.unique();
            }
        }
    }

    /// Bids until after the deadline. Most bids are higher than all before them.
    pub async fn one_auction(mut self) {
        let end = Instant::now() + AUCTION * 5 / 4;
        while Instant::now() < end {
            let cents = self.cluster.unique() + if self.dice.one_in(5) { 0 } else { 1 << 32 };
            self.ask(Call::Bid(cents)).await;
            sleep(self.dice.millis(400)).await;
        }
    }

    fn plan(&mut self, aim: Aim) -> Plan {
        match aim {
            Aim::Start | Aim::Admission if self.dice.one_in(3) => Plan::Brief,
            Aim::Start | Aim::Admission | Aim::Move => {
                self.dice.pick(&[Plan::Ticks, Plan::Listens])
            }
            Aim::FallingAsleep | Aim::Waking => Plan::Sleeps,
            Aim::Signalled => Plan::Listens,
            Aim::LastStep => Plan::Finishes,
            Aim::Failure => Plan::Fails,
        }
    }

    fn delay(&mut self, aim: Aim) -> Duration {
        let is_delayed = matches!(aim, Aim::Admission);
        Duration::from_millis(if is_delayed { 500 + self.dice.below(1500) } else { 0 })
    }

    async fn start(&mut self, plan: Plan, delay: Duration) -> bool {
        let call = match delay.is_zero() && self.dice.one_in(2) {
            true => Call::Run(plan),
            false => Call::Enqueue(plan, delay.as_millis() as u64),
        };
        !matches!(self.ask(call).await, Answer::Refused(_))
    }

    /// Waits for the transition of the `watched` task, and sends requests at that moment.
    async fn aim(&mut self, aim: Aim, due: Instant, watched: &str) {
        let cluster = self.cluster.clone();
        let after = async |effect| cluster.has_had(watched, effect, AIMING).await;
        let now = Instant::now;
        let transition = match aim {
            Aim::Start => now(),
            Aim::Admission => due,
            Aim::FallingAsleep if after(Effect::Step(0)).await => now() + WORK,
            Aim::Waking if after(Effect::Sleeps).await => now() + SLEEP,
            Aim::Signalled if after(Effect::Sleeps).await => now() + STAY,
            Aim::Move if after(Effect::Step(0)).await => now() + self.dice.millis(3000),
            Aim::LastStep | Aim::Failure if after(Effect::Step(1)).await => now() + WORK,
            _ => return,
        };
        let left = || transition.saturating_duration_since(now());
        // To aim a resume at the transition, the task must be paused before it.
        let is_paused = left() > WORK * 5 && self.dice.one_in(3);
        if is_paused {
            sleep(self.dice.millis(left().as_millis() as u64 / 2 + 1)).await;
            self.command(Command::Pause).await;
        }
        let at = now() + self.dice.around(left());
        let cause = match aim {
            Aim::Move => Some(Call::MoveTo(cluster.any_node(&mut self.dice).await.id)),
            Aim::Signalled => Some(Call::Signal(cluster.unique())),
            _ => None,
        };
        if let Some(call) = cause {
            let mut other = self.fork(self.target.clone());
            let when = transition + if self.dice.one_in(2) { WORK * 10 } else { Duration::ZERO };
            tokio::task::spawn_local(async move {
                sleep_until(when).await;
                other.ask(call).await
            });
            sleep_until(at + (when - transition)).await;
        }
        sleep_until(at).await;
        match aim {
            _ if is_paused => drop(self.command(Command::Resume).await),
            Aim::Failure => self.retry(watched).await,
            _ => self.burst(None).await,
        }
    }

    /// Sends a few requests, each after the answer to the one before. The first goes to `first`.
    pub async fn burst(&mut self, mut first: Option<Node>) {
        use Command::{Cancel, Pause, Resume};
        let requests: &[Option<Command>] = self.dice.pick(&[
            &[Some(Pause)][..],
            &[Some(Cancel)],
            &[Some(Pause), Some(Resume)],
            &[Some(Pause), None, Some(Resume)],
            &[Some(Pause), Some(Resume), Some(Pause)],
            &[None],
            &[None, None],
        ]);
        for request in requests {
            let call = match request {
                Some(command) => self.call_of(*command),
                None if self.is_group() => self.call_of(Cancel),
                None => Call::Signal(self.cluster.unique()),
            };
            let node = match first.take() {
                Some(node) => node,
                None => self.cluster.any_node(&mut self.dice).await,
            };
            self.cluster.ask(&node, &self.target, call).await;
            if self.dice.one_in(2) {
                sleep(self.dice.millis(100)).await;
            }
        }
    }

    /// Retries a task as it fails, or as soon as a caller has seen the failure.
    async fn retry(&mut self, watched: &str) {
        if self.dice.one_in(3) {
            self.command(Command::Retry).await;
        }
        let members = (0..GROUP).map(|number| format!("{}{number}", self.target));
        let tasks = if self.is_group() { members.collect() } else { vec![watched.to_owned()] };
        let mut waits = JoinSet::new();
        for task in tasks {
            let mut waiter = self.fork(task);
            waits.spawn_local(
                async move { waiter.ask(Call::Output(AIMING.as_millis() as u64)).await },
            );
        }
        if waits.join_all().await.iter().any(|it| matches!(it, Answer::Ended(End::Failed(_)))) {
            self.command(Command::Retry).await;
        }
    }

    /// Lets a task end, whatever its commands were, and waits for its end.
    pub async fn finish(mut self, may_not_exist: bool) {
        let until = Instant::now() + PATIENCE;
        let mut wait_ms = 300;
        loop {
            match self.ask(Call::Output(wait_ms)).await {
                Answer::Ended(_) => return,
                Answer::Refused(_) if may_not_exist => return,
                _ if Instant::now() > until => return,
                Answer::Refused(_) => sleep(Duration::from_secs(1)).await,
                _ => {}
            }
            self.command(Command::Resume).await;
            self.ask(Call::Signal(FINISH)).await;
            wait_ms = 3000;
        }
    }

    fn is_group(&self) -> bool {
        self.target.ends_with('/')
    }

    fn call_of(&self, command: Command) -> Call {
        if self.is_group() { Call::ByFilter(command) } else { Call::Command(command) }
    }

    async fn command(&mut self, command: Command) -> Answer {
        self.ask(self.call_of(command)).await
    }

    pub async fn ask(&mut self, call: Call) -> Answer {
        let node = self.cluster.any_node(&mut self.dice).await;
        self.cluster.ask(&node, &self.target, call).await
    }
}
