//! Hosts on a switch, each in a network namespace of its own, and what can happen to their cables.
//!
//! The namespaces have no names. A process keeps each, and ends with its standard input: whatever happens to the
//! test, nothing is left behind, and tests do not meet.

use std::collections::BTreeMap;
use std::io::Write;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use observer::child::Guard;
use tempfile::TempDir;

use crate::support::Host;
use crate::support::meter;

/// All frames between ports of the switch pass here: IP, and the ARP that finds the way.
const FAULTS: &str = "
table bridge faults {
    set cut { typeof iifname . oifname; }
    chain loss { }
    chain forward {
        type filter hook forward priority 0; policy accept;
        iifname . oifname @cut drop
        jump loss
    }
}";

/// A host's firewall that refuses, in the name of whom it keeps away.
const REFUSAL: &str = "
table inet refusal {
    chain refuse {
        icmp type destination-unreachable accept
        tcp flags & rst == rst accept
        meta l4proto tcp reject with tcp reset
        reject
    }
    chain arriving { type filter hook input priority 0; ip saddr { AWAY } jump refuse; }
}";

/// How long a frame takes through one cable, and by how much that varies. Between two hosts are two.
#[derive(Clone, Copy, Debug)]
pub struct Delay {
    pub ms: u32,
    pub jitter_ms: u32,
}

/// By what a cable can be made slow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Slowness {
    /// The kernel's emulator.
    Netem,
    /// A process that carries frames between two devices, where the kernel has none.
    Wirefilter,
}

/// Whether everything must run here, and before whatever else does: `KERNELS=required`.
pub fn is_required() -> bool {
    std::env::var("KERNELS").is_ok_and(|value| value == "required")
}

/// Why no network can be made here, if so.
pub fn lacking() -> Option<String> {
    if !cfg!(target_os = "linux") {
        return Some("only Linux has network namespaces".into());
    }
    if !rustix::process::geteuid().is_root() {
        return Some("only root may make network namespaces".into());
    }
    let space = || {
        let space = Space::new()?;
        space.run("ip", &["link"], "")?;
        space.run("nft", &["-f", "-"], FAULTS)
    };
    space().err().map(|error| format!("{error:#} (iproute2 and nftables are needed)"))
}

/// Why no cable can be made slow here, if so.
pub fn lacks_slowness() -> Option<String> {
    slowness().err().map(|error| format!("{error:#}"))
}

fn slowness() -> Result<Slowness> {
    let space = Space::new()?;
    let netem = "qdisc add dev lo root netem delay 1ms";
    if space.run("tc", &words(netem), "").is_ok() {
        return Ok(Slowness::Netem);
    }
    for (program, package) in [("vde_switch", "vde-switch"), ("wirefilter", "vde-wirefilter")] {
        let found = Command::new(program).arg("--help").output();
        found
            .with_context(|| format!("this kernel has no netem, and {package} is not installed"))?;
    }
    Ok(Slowness::Wirefilter)
}

/// The switch, its hosts, and what makes their cables slow.
pub struct Network {
    switch: Space,
    hosts: BTreeMap<String, (usize, Space)>,
    wires: Vec<Guard>,
    sockets: Option<TempDir>,
}

impl Network {
    /// Connects hosts of these names.
    pub fn new(names: &[&str], delay: Option<Delay>) -> Result<Self> {
        let switch = Space::new()?;
        switch.run("ip", &["-batch", "-"], "link add switch type bridge\nlink set switch up\n")?;
        switch.run("nft", &["-f", "-"], FAULTS)?;
        let slowness = delay.map(|delay| Ok::<_, anyhow::Error>((slowness()?, delay)));
        let slowness = slowness.transpose()?;
        let mut network = Self { switch, hosts: BTreeMap::new(), wires: Vec::new(), sockets: None };
        for (index, name) in names.iter().enumerate() {
            let (number, host) = (index + 1, Space::new()?);
            network.connect(number, &host, slowness)?;
            let up = format!(
                "link set lo up\naddr add {}/24 dev eth0\nlink set eth0 up\n",
                address(number)
            );
            host.run("ip", &["-batch", "-"], &up)?;
            network.hosts.insert((*name).to_owned(), (number, host));
        }
        Ok(network)
    }

    /// Puts a cable between the switch's port of that number and `eth0` of a host.
    fn connect(&mut self, port: usize, to: &Space, slow: Option<(Slowness, Delay)>) -> Result<()> {
        let (switch, pid) = (&self.switch, to.keeper.id());
        let plug = format!("link set port{port} master switch up\n");
        if let Some((Slowness::Wirefilter, delay)) = slow {
            let sockets = match &self.sockets {
                Some(sockets) => sockets,
                None => self.sockets.insert(tempfile::tempdir()?),
            };
            let socket = sockets.path().join(port.to_string()).display().to_string();
            let tap = format!("tap{port}");
            self.wires
                .push(switch.keep("vde_switch", &["--hub", "--tap", &tap, "--sock", &socket])?);
            until(|| Path::new(&socket).join("ctl").exists())?;
            let (plugs, delay) =
                (format!("{socket}:tap://port{port}"), format!("{}+{}", delay.ms, delay.jitter_ms));
            self.wires.push(switch.keep("wirefilter", &["-v", &plugs, "-d", &delay])?);
            let there = format!("link show port{port}");
            until(|| switch.run("ip", &words(&there), "").is_ok())?;
            let script = format!("{plug}link set {tap} netns {pid} name eth0\n");
            return switch.run("ip", &["-batch", "-"], &script);
        }
        let pair = format!("link add port{port} type veth peer name eth0 netns {pid}\n");
        switch.run("ip", &["-batch", "-"], &(pair + &plug))?;
        if let Some((_, Delay { ms, jitter_ms })) = slow {
            let netem = |device: String| {
                format!("qdisc add dev {device} root netem delay {ms}ms {jitter_ms}ms")
            };
            switch.run("tc", &words(&netem(format!("port{port}"))), "")?;
            to.run("tc", &words(&netem("eth0".into())), "")?;
        }
        Ok(())
    }

    /// Where node processes run.
    pub fn hosts(&self) -> BTreeMap<String, Host> {
        let host = |(number, space): &(usize, Space)| Host {
            enter: space.enter(),
            listen: format!("{}:7000", address(*number)),
            seeds: Vec::new(),
        };
        self.hosts.iter().map(|(name, at)| (name.clone(), host(at))).collect()
    }

    /// From now on nothing that one of the first sends arrives at one of the second, and nobody is told.
    pub fn cut(&self, directions: &[(&[&str], &[&str])]) -> Result<u64> {
        let port = |name: &str| Some(format!("\"port{}\"", self.hosts.get(name)?.0));
        let pairs = directions.iter().flat_map(|(from, to)| {
            from.iter().flat_map(move |from| to.iter().map(move |to| (*from, *to)))
        });
        let pairs = pairs.map(|(from, to)| Some(format!("{} . {}", port(from)?, port(to)?)));
        let pairs: Option<Vec<String>> = pairs.collect();
        let pairs = pairs.context("hosts of this network")?.join(", ");
        self.change(&format!("add element bridge faults cut {{ {pairs} }}"))
    }

    /// From now on nothing passes between these sides, and everybody is told that nobody is there.
    pub fn refuse(&self, one: &[&str], other: &[&str]) -> Result<u64> {
        let at = meter::now();
        for (side, away) in [(one, other), (other, one)] {
            let away = away.iter().map(|name| Some(address(self.hosts.get(*name)?.0)));
            let away: Option<Vec<String>> = away.collect();
            let rules = REFUSAL.replace("AWAY", &away.context("hosts of this network")?.join(", "));
            for name in side {
                let (_, host) = self.hosts.get(*name).context("a host of this network")?;
                host.run("nft", &["-f", "-"], &rules)?;
            }
        }
        Ok(at)
    }

    /// From now on everything arrives.
    pub fn mend(&self) -> Result<u64> {
        let at = self.change("flush set bridge faults cut\nflush chain bridge faults loss")?;
        for (_, host) in self.hosts.values() {
            host.run("nft", &["-f", "-"], "add table inet refusal\ndelete table inet refusal")?;
        }
        Ok(at)
    }

    /// From now on one frame of a hundred is lost, or several.
    pub fn lose(&self, percent: u32) -> Result<u64> {
        let rule = format!("numgen random mod 100 < {percent} drop");
        self.change(&format!("add rule bridge faults loss {rule}"))
    }

    /// From now on the frames that match this nftables expression are lost.
    pub fn drop_frames(&self, matching: &str) -> Result<u64> {
        // Otherwise the switch would see several TCP segments as one large frame.
        for (_, host) in self.hosts.values() {
            host.run("ip", &words("link set eth0 gso_max_segs 1"), "")?;
        }
        self.change(&format!("add rule bridge faults loss {matching} drop"))
    }

    /// Takes effect as a whole, some milliseconds after the moment that is returned.
    fn change(&self, script: &str) -> Result<u64> {
        let at = meter::now();
        self.switch.run("nft", &["-f", "-"], script)?;
        Ok(at)
    }
}

fn address(number: usize) -> String {
    format!("10.0.0.{number}")
}

fn words(text: &str) -> Vec<&str> {
    text.split(' ').collect()
}

fn until(there: impl Fn() -> bool) -> Result<()> {
    let begun = Instant::now();
    while !there() {
        ensure!(begun.elapsed() < Duration::from_secs(10), "a slow cable does not come up");
        std::thread::sleep(Duration::from_millis(10));
    }
    Ok(())
}

/// A network namespace, as long as this lives.
struct Space {
    keeper: Guard,
}

impl Space {
    fn new() -> Result<Self> {
        let mut unshare = Command::new("unshare");
        unshare.args(["--net", "sh", "-c", "echo; exec cat >/dev/null"]);
        unshare.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut keeper = Guard::spawn(&mut unshare).context("unshare does not start")?;
        if keeper.first_line()?.is_empty() {
            let stderr = keeper.stderr.take().context("a pipe")?;
            let why = std::io::read_to_string(stderr)?;
            bail!("no network namespace can be made: {}", why.trim());
        }
        Ok(Self { keeper })
    }

    /// The command that runs another one here.
    fn enter(&self) -> Vec<String> {
        let space = format!("--net=/proc/{}/ns/net", self.keeper.id());
        let enter = ["nsenter", &space].map(str::to_owned);
        // No bound allows for processes that are kept waiting by whatever else the machine is busy with.
        let first = "{ chrt --rr -p 1 $$ || renice -n -15 $$; } >/dev/null 2>&1; exec \"$@\"";
        let first = ["sh", "-c", first, "sh"].map(str::to_owned);
        first.into_iter().filter(|_| is_required()).chain(enter).collect()
    }

    fn command(&self, program: &str, arguments: &[&str]) -> Command {
        let enter = self.enter();
        let mut command = Command::new(&enter[0]);
        command.args(&enter[1..]).arg(program).args(arguments);
        command.stdin(Stdio::piped()).stdout(Stdio::null());
        command
    }

    /// Runs a program with this on its standard input.
    fn run(&self, program: &str, arguments: &[&str], input: &str) -> Result<()> {
        let mut command = self.command(program, arguments);
        let mut child = command.stderr(Stdio::piped()).spawn()?;
        let mut stdin = child.stdin.take().context("a pipe")?;
        // Who has failed before it read says why, too.
        let _ = stdin.write_all(input.as_bytes());
        drop(stdin);
        let output = child.wait_with_output()?;
        let why = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "{program} {}: {}", arguments.join(" "), why.trim());
        Ok(())
    }

    /// Starts a program that goes on.
    fn keep(&self, program: &str, arguments: &[&str]) -> Result<Guard> {
        Ok(Guard::spawn(self.command(program, arguments).stderr(Stdio::null()))?)
    }
}
