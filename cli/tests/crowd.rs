//! Measures the admin page and API under load, with real processes and default timings:
//!
//! ```text
//! cargo build --release -p handover-cli --example shop
//! ulimit -n 8192; SHOP=$PWD/target/release/examples/shop cargo test -p handover-cli --test cli crowd:: -- --ignored --nocapture --test-threads 1
//! ```

use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::Command;
use std::thread::sleep;
use std::time::{Duration, Instant};

use crate::browser::{Browser, find, painted};
use crate::support::{Shop, cluster_name, shop_program, until};
use serde_json::{Value, json};

fn cluster(nodes: usize) -> Vec<Shop> {
    let (name, mut shops) = (cluster_name(), Vec::<Shop>::new());
    for number in 0..nodes {
        let mut command =
            Command::new(std::env::var_os("SHOP").map_or_else(shop_program, Into::into));
        let id = format!("shop-{number}");
        command.args([&id, "--cluster", &name]);
        command
            .args(shops.first().iter().flat_map(|seed| ["--seed".into(), seed.gossip.to_string()]));
        shops.push(Shop::launch(command, &id));
    }
    shops.iter().for_each(|shop| drop(until("it is ready", || shop.get("/ready"))));
    shops
}

fn json_of(shop: &Shop, path: &str) -> Value {
    serde_json::from_str(&shop.get(path).unwrap()).unwrap()
}

/// Starts tasks, and waits until all of them run, and all nodes answer.
fn fill(shops: &[Shop], tasks: usize, step_ms: &str) {
    // In bulk: each single start costs a round of gossip, which fifty nodes on one machine cannot afford.
    for (batch, shop) in (0..tasks / 500).zip(shops.iter().cycle()) {
        shop.run(&format!("import/{batch}/"), &[("step_ms", step_ms), ("count", "500")]);
    }
    shops[0].run("import/", &[("step_ms", step_ms), ("count", &(tasks % 500).to_string())]);
    until("all run", || {
        let overview = json_of(&shops[0], "/api/overview");
        let answer =
            overview["nodes"].as_array().unwrap().iter().filter(|node| node["report"].is_object());
        let is_so = overview["tasks"]["running"] == tasks && answer.count() == shops.len();
        is_so.then_some(()).ok_or_else(|| format!("{} {}", overview["view"], overview["summary"]))
    });
}

fn report(what: &str, mut times_ms: Vec<f64>) {
    times_ms.sort_by(f64::total_cmp);
    let (median, max) = (times_ms[times_ms.len() / 2], times_ms[times_ms.len() - 1]);
    println!("{what}: median {median:.0} ms, longest {max:.0} ms of {}", times_ms.len());
}

fn timed(act: impl FnOnce()) -> f64 {
    let begun = Instant::now();
    act();
    begun.elapsed().as_secs_f64() * 1000.0
}

/// `CROWD=20x5000` chooses other numbers of nodes and tasks.
#[test]
#[ignore = "a benchmark: cli/tests/crowd.rs has its command"]
fn the_first_screen_of_a_large_cluster() {
    for crowd in std::env::var("CROWD").unwrap_or_else(|_| "50x1000,5x20000".into()).split(',') {
        let (nodes, tasks) = crowd.split_once('x').unwrap();
        println!("{nodes} nodes, {tasks} tasks");
        first_screen(nodes.parse().unwrap(), tasks.parse().unwrap());
    }
}

fn first_screen(nodes: usize, tasks: usize) {
    let shops = cluster(nodes);
    let filled = timed(|| fill(&shops, tasks, "20000"));
    println!("started in {:.0} s", filled / 1000.0);
    for path in
        ["/api/overview", "/api/tasks", "/api/tasks?failing=true", "/api/task?name=import/0/7"]
    {
        let mut bytes = 0;
        let ask = |round: usize| {
            sleep(Duration::from_millis(200));
            timed(|| bytes = shops[round % nodes].get(path).unwrap().len())
        };
        report(path, (0..21).map(ask).collect());
        println!("{path}: {} KB", bytes.div_ceil(1000));
        assert!(bytes < 200_000);
    }
    let page = Browser::start();
    let shown = find("#nodes tbody tr", &[&shops[nodes - 1].id]);
    let source = format!("window.painted = {}", painted(&shown));
    page.devtools("Page.addScriptToEvaluateOnNewDocument", json!({ "source": source }));
    let paint = |round: usize| {
        page.open(&shops[round % nodes].url());
        page.eval("painted.then((at) => at - performance.timeOrigin)").as_f64().unwrap()
    };
    report("the page, painted with data", (0..7).map(paint).collect());
    let sum = "performance.getEntries().reduce((sum, entry) => sum + (entry.transferSize ?? 0), 0)";
    println!("the page: {:.0} KB", page.eval(sum).as_f64().unwrap() / 1000.0);
}

fn resident_mib(shop: &Shop) -> f64 {
    let status =
        std::fs::read_to_string(format!("/proc/{}/status", shop.pid().as_raw_nonzero())).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).unwrap();
    line.trim_end_matches("kB").trim().parse::<f64>().unwrap() / 1024.0
}

/// The steps of all tasks in a second, while orders make events, and `beside` is called again and again.
fn steps_a_second(shop: &Shop, mut beside: impl FnMut()) -> f64 {
    let steps = || -> f64 {
        let page = json_of(shop, "/api/tasks");
        page["tasks"]
            .as_array()
            .unwrap()
            .iter()
            .filter_map(|task| task["activity"]["step"].as_f64())
            .sum()
    };
    let (before, begun) = (steps(), Instant::now());
    while begun.elapsed() < Duration::from_secs(10) {
        shop.post("/api/task/resume", &[("name", "import/0")]).unwrap();
        beside();
        sleep(Duration::from_millis(10));
    }
    (steps() - before) / begun.elapsed().as_secs_f64()
}

#[test]
#[ignore = "a benchmark: cli/tests/crowd.rs has its command"]
fn a_thousand_streams_of_which_half_stop_reading() {
    let shops = cluster(1);
    let shop = &shops[0];
    fill(&shops, 100, "10");
    let alone = steps_a_second(shop, || {});
    println!("nobody listens: {alone:.0} steps a second, {:.0} MiB", resident_mib(shop));
    let open = |_| {
        let mut stream = TcpStream::connect(shop.http).unwrap();
        stream.write_all(b"GET /api/events HTTP/1.1\r\nHost: localhost\r\n\r\n").unwrap();
        stream.set_nonblocking(true).unwrap();
        stream
    };
    let (mut streams, mut buffer, mut read) =
        ((0..1000).map(open).collect::<Vec<_>>(), vec![0; 1 << 16], 0);
    for round in 1..=3 {
        let watched = steps_a_second(shop, || {
            read += streams[..500]
                .iter_mut()
                .filter_map(|stream| stream.read(&mut buffer).ok())
                .sum::<usize>();
            assert!(shop.get("/api/tasks?limit=many").is_err());
        });
        println!(
            "1,000 streams, {round}0 s: {watched:.0} steps a second, {:.0} MiB, {} MB read",
            resident_mib(shop),
            read >> 20
        );
    }
    assert!(read > 0);
}
