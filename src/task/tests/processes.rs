//! Real child processes, and the ends of their steps and of their node.

use std::future::pending;
use std::io::{BufRead, Write};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::Stdio;

use observer::child::Guard;
use rustix::process::{Signal, kill_process_group};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::process::Command;
use tokio::time::sleep;

use super::*;
use crate::error::Error;
use crate::flow::{Flow, FlowCx};
use crate::task::{ChildProcess, Run, RunCx, Running};
use crate::testing::Trial;

const PATIENCE: Duration = Duration::from_secs(30);

fn sh(script: &str) -> Command {
    let mut command = Command::new("sh");
    command.args(["-c", script]).stdout(Stdio::piped());
    command
}

/// A zombie does not count, because the machine may have nobody who reaps orphans.
fn is_alive(pid: &u32) -> bool {
    std::fs::read_to_string(format!("/proc/{pid}/stat")).is_ok_and(|it| !it.contains(") Z "))
}

async fn until(what: &str, is_so: impl Fn() -> bool) {
    let began = Instant::now();
    while !is_so() {
        assert!(began.elapsed() < PATIENCE, "{what}");
        sleep(ms(5)).await;
    }
}

/// The processes that a test's steps have started. Their handles outlive the steps.
#[derive(Clone)]
struct Family {
    pids: Log<u32>,
    handles: Arc<Mutex<Vec<ChildProcess>>>,
}

impl Family {
    fn new() -> Self {
        Self { pids: Log::new(), handles: Arc::default() }
    }

    /// Starts a child and a grandchild that ignore SIGTERM, and send it to their group.
    async fn spawn(&self, cx: &Cx) -> Result<ChildProcess> {
        let script = "trap '' TERM; kill -s TERM 0; sleep 100 & echo $!; wait";
        let mut child = cx.spawn_process(&mut sh(script)).await?;
        let line = BufReader::new(child.stdout.take().unwrap()).lines().next_line().await?;
        let pids = [child.id(), line.unwrap().parse()?];
        assert!(pids.iter().all(is_alive));
        self.pids.0.lock().unwrap().extend(pids);
        Ok(child)
    }

    async fn leak(&self, cx: &Cx) -> Result<()> {
        let child = self.spawn(cx).await?;
        self.handles.lock().unwrap().push(child);
        Ok(())
    }

    fn alive(&self) -> u64 {
        self.pids.all().into_iter().filter(is_alive).count() as u64
    }
}

/// The first step leaks its processes, and ends as its args say. The next returns how many live.
fn leaking(family: &Family) -> World {
    let family = family.clone();
    let mut script = Script::new(move |cx, how, _| {
        let family = family.clone();
        Box::pin(async move {
            if family.pids.len() > 0 {
                return Ok(Step::Done(family.alive()));
            }
            family.leak(cx).await?;
            let mut second = family.spawn(cx).await?;
            tokio::spawn(async move { second.wait().await });
            match how.as_str() {
                "more" => Ok(Step::More),
                "done" => Ok(Step::Done(0)),
                "error" => Err(Error::retry("away")),
                "panic" => panic!("as the test asks"),
                "timeout" => {
                    // The step's time is over, however slowly the processes have started.
                    tokio::time::pause();
                    tokio::time::advance(2 * PATIENCE).await;
                    tokio::time::resume();
                    pending().await
                }
                _ => pending().await,
            }
        })
    });
    (script.retry, script.timeout) = (Retry::default().delays(ms(1), ms(1)), Some(PATIENCE));
    World::with(script, |config| config.closure_grace = PATIENCE)
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: reads /proc")]
async fn no_process_is_left_when_the_next_step_or_attempt_begins() {
    for how in ["more", "done", "error", "panic", "timeout"] {
        let family = Family::new();
        let mut world = leaking(&family);
        world.start(how);
        let outcome = world.outcome().await;
        assert!(matches!(&outcome, Outcome::Done(alive) if alive[..] == [0]), "{how}: {outcome:?}");
        assert_eq!((family.pids.len(), family.alive()), (4, 0), "{how}");
        let mut child = family.handles.lock().unwrap().pop().unwrap();
        assert!(!std::fs::exists(format!("/proc/{}", child.id())).unwrap(), "{how}: a zombie");
        assert_eq!(child.wait().await.unwrap().signal(), Some(9));
    }
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: reads /proc")]
async fn no_process_is_left_when_an_interrupted_task_has_stopped() {
    for closes in [false, true] {
        let family = Family::new();
        let mut world = leaking(&family);
        world.start("hangs");
        until("all run", || family.alive() == 4).await;
        if closes {
            world.runner.cancel_all().await;
        } else {
            world.stop("hangs", ms(10));
            assert!(world.sealed().await.1);
        }
        assert_eq!(family.alive(), 0);
    }
}

/// Runs one step, and returns its output, which must be below 128.
async fn output_of<F>(step: F) -> u8
where
    F: for<'a> Fn(&'a Cx) -> BoxFuture<'a, Result<u64>> + Copy + Send + Sync + 'static,
{
    let mut script =
        Script::new(move |cx, _, _| Box::pin(async move { step(cx).await.map(Step::Done) }));
    (script.retry, script.timeout) = (Retry::default().attempts(1), Some(PATIENCE));
    let mut world = World::new(script);
    world.start("a");
    match world.outcome().await {
        Outcome::Done(output) => output[0],
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn a_step_uses_the_pipes_and_gets_the_status() {
    let code = output_of(|cx| {
        Box::pin(async move {
            let mut command = sh("cat; echo trouble >&2; exit 3");
            command.stdin(Stdio::piped()).stderr(Stdio::piped());
            let mut child = cx.spawn_process(&mut command).await?;
            child.stdin.as_mut().unwrap().write_all(b"hello").await?;
            let output = child.wait_with_output().await?;
            assert_eq!((&*output.stdout, &*output.stderr), (&b"hello"[..], &b"trouble\n"[..]));
            let missing = cx.spawn_process(&mut Command::new("/no/ffmpeg")).await.unwrap_err();
            assert!(missing.to_string().starts_with("cannot start \"/no/ffmpeg\""), "{missing}");
            Ok(output.status.code().unwrap() as u64)
        })
    });
    assert_eq!(code.await, 3);
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: reads /proc")]
async fn a_drop_or_a_kill_ends_only_that_child_and_its_descendants() {
    let alive = output_of(|cx| {
        Box::pin(async move {
            let family = Family::new();
            let (dropped, mut killed) = (family.spawn(cx).await?, family.spawn(cx).await?);
            family.leak(cx).await?;
            killed.kill().await;
            assert_eq!(family.alive(), 4);
            drop(dropped);
            until("the drop kills", || family.alive() <= 2).await;
            Ok(family.alive())
        })
    });
    assert_eq!(alive.await, 2);
}

#[tokio::test]
async fn a_step_is_not_over_while_its_spawned_work_waits_for_a_child() {
    let statuses = Log::new();
    let log = statuses.clone();
    let mut world = World::new(Script::new(move |cx, _, _| {
        let log = log.clone();
        Box::pin(async move {
            let mut child = cx.spawn_process(&mut sh("sleep 0.1")).await?;
            drop(cx.spawn(async move { log.push(child.wait().await.unwrap().success()) }));
            Ok(Step::Done(0))
        })
    }));
    world.start("a");
    world.outcome().await;
    assert_eq!(statuses.all(), [true]);
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: reads /proc")]
async fn a_step_that_is_idle_beside_a_child_keeps_its_slot() {
    let family = Family::new();
    let own = family.clone();
    let script = Script::new(move |cx, _, _| {
        let family = own.clone();
        Box::pin(async move {
            family.leak(cx).await?;
            let alive = family.alive();
            cx.idle(sleep(ms(200))).await;
            Ok(Step::Done(alive.max(family.alive())))
        })
    });
    let mut world = World::with(script, |config| config.max_running = 1);
    for name in ["a", "b"] {
        world.start(name);
    }
    for _ in 0..2 {
        assert!(matches!(world.outcome().await, Outcome::Done(alive) if alive[..] == [2]));
    }
}

struct Recording(Family);

impl Run for Recording {
    const KIND: &'static str = "recording";
    type Args = ();
    type State = ();
    type Output = u64;

    async fn run(&self, cx: &mut RunCx<()>, (): &()) -> Result<u64> {
        self.0.leak(cx).await?;
        cx.checkpoint(&()).await?;
        sleep(ms(20)).await;
        cx.checkpoint(&()).await?;
        Ok(self.0.alive())
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: reads /proc")]
fn the_child_of_a_run_lives_through_checkpoints_and_not_through_a_move() {
    let family = Family::new();
    let own = family.clone();
    let mut run = Trial::new(move |_| Running(Recording(own.clone())), ()).start();
    run.step();
    run.hand_over();
    assert_eq!(run.finish(), Ok(2));
    assert_eq!((family.pids.len(), family.alive()), (4, 0));
}

struct Transcoding(Family);

impl Flow for Transcoding {
    const KIND: &'static str = "transcoding";
    type Args = ();
    type Output = Vec<u64>;

    async fn run(&self, f: &mut FlowCx, (): &()) -> Result<Vec<u64>> {
        let family = &self.0;
        let first = f.step("first", |mut s| async move {
            family.leak(&s).await?;
            s.checkpoint(&1).await;
            if s.attempt() == 1 && family.pids.len() == 2 {
                return Err(Error::retry("away"));
            }
            Ok(family.alive())
        });
        let mut alive = vec![first.await?, family.alive()];
        // The quick item fails once and then ends, while the slow item's child must continue.
        let items = f.all_results("items", 2, [false, true], |s, is_slow| async move {
            family.leak(&s).await?;
            match (is_slow, s.attempt()) {
                (false, 1) => return Err(Error::retry("away")),
                (false, _) => {}
                (true, _) => {
                    until("both end", || family.pids.len() == 10 && family.alive() <= 2).await;
                }
            }
            Ok(if is_slow { family.alive() } else { 0 })
        });
        let items = items.retry(Retry::default().attempts(2).delays(ms(1), ms(1))).await?;
        alive.extend(items.into_iter().flatten());
        alive.push(family.alive());
        Ok(alive)
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: reads /proc")]
fn each_attempt_of_a_flows_step_ends_its_own_processes() {
    let mut run = Trial::new(|_| Transcoding(Family::new()), ()).start();
    assert_eq!(run.finish(), Ok(vec![2, 0, 0, 2, 0]));
}

#[test]
fn a_trial_waits_for_a_child_without_a_timeout_in_virtual_time() {
    let script = |_| {
        let mut script = Script::new(|cx, _, _| {
            Box::pin(async move {
                let child = cx.spawn_process(&mut sh("sleep 0.02; echo four")).await?;
                Ok(Step::Done(child.wait_with_output().await?.stdout.trim_ascii().len() as u64))
            })
        });
        (script.retry, script.timeout) = (Retry::default().attempts(1), Some(10 * PATIENCE));
        script
    };
    assert_eq!(Trial::new(script, String::new()).assert_survives().undisturbed.output, Ok(4));
}

/// Set in a copy of the test program that plays a node.
const PLAYS_NODE: &str = "HANDOVER_TEST_PLAYS_NODE";
const CHILDREN: usize = 8;

/// Starts many children at once, and prints their ids. Also prints each SIGINT, and what a child reads.
async fn play_node() {
    let mut world = World::new(Script::new(|cx, _, _| {
        Box::pin(async move {
            let family = Family::new();
            let mut interrupts =
                tokio::signal::unix::signal(tokio::signal::unix::SignalKind::interrupt())?;
            let read = cx.spawn_process(&mut sh("cat")).await?.wait_with_output().await?;
            assert!(read.status.success() && read.stdout.is_empty());
            futures_util::future::try_join_all((0..CHILDREN).map(|_| family.leak(cx))).await?;
            // The test harness captures `println`.
            writeln!(std::io::stdout(), "\nsays {}", serde_json::to_string(&family.pids.all())?)?;
            interrupts.recv().await;
            sleep(ms(200)).await;
            writeln!(std::io::stdout(), "says {}", family.alive())?;
            pending().await
        })
    }));
    world.start("a");
    sleep(2 * PATIENCE).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: reads /proc")]
async fn children_survive_ctrl_c_and_die_with_a_killed_node() {
    if std::env::var_os(PLAYS_NODE).is_some() {
        return play_node().await;
    }
    for kills_group in [false, true] {
        let mut command = std::process::Command::new(std::env::current_exe().unwrap());
        command.arg("children_survive_ctrl_c_and_die_with_a_killed_node").env(PLAYS_NODE, "1");
        // A child that inherited this open input would wait for ever.
        command.process_group(0).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut node = Guard::spawn(&mut command).unwrap();
        let lines = std::io::BufReader::new(node.stdout.take().unwrap()).lines();
        let mut said = lines.filter_map(|line| Some(line.ok()?.strip_prefix("says ")?.to_owned()));
        let pids: Vec<u32> = serde_json::from_str(&said.next().unwrap()).unwrap();
        kill_process_group(node.pid(), Signal::INT).unwrap();
        assert_eq!(said.next().unwrap(), (2 * CHILDREN).to_string());
        match kills_group {
            true => kill_process_group(node.pid(), Signal::KILL).unwrap(),
            false => node.signal(Signal::KILL).unwrap(),
        }
        until("all die with the node", || !pids.iter().any(is_alive)).await;
    }
}

#[tokio::test]
async fn a_child_that_is_stopped_for_using_the_terminal_is_killed() {
    let signal = output_of(|cx| {
        Box::pin(async move {
            // A terminal sends this signal to the whole group of a background reader.
            let mut child =
                cx.spawn_process(&mut sh("sleep 0.2; kill -s TTIN 0; sleep 100")).await?;
            Ok(child.wait().await?.signal().unwrap() as u64)
        })
    });
    assert_eq!(signal.await, 9);
}
