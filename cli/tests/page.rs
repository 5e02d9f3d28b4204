//! The page in headless Chromium, against three real processes.
//!
//! `SCREENSHOTS=folder` saves each view at two widths and in both colour schemes.
//! `-- --nocapture` shows the measured times.

use std::process::Command;
use std::thread::sleep;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use crate::browser::{Browser, ENTER, ESCAPE, TAB, find, painted};
use crate::support::{Shop, cluster_name, until};
use serde_json::{Value, json};

const READ_TOKEN: &str = "a-token-that-only-reads";
const CHANGE_TOKEN: &str = "a-token-that-also-changes";
const FAILING: &str = "import/8812";
const ERROR: &str = "connection refused (crm:443)";

/// The page is served by `shop-0`, which asks for tokens. The test gives its own orders through `shop-1`.
struct Scene {
    page: Browser,
    cluster: String,
    shops: Vec<Shop>,
}

#[test]
#[ignore = "needs Chromium: run .ci/system-tests"]
fn the_person_on_call_sees_and_steers_a_cluster() {
    let page = Browser::start();
    let mut scene = Scene::new(page);
    scene.asks_for_a_token();
    scene.shows_a_task_that_fails();
    scene.paints_soon();
    scene.shows_orders_soon();
    scene.follows_a_rolling_deploy();
    scene.keeps_markup_as_text();
    scene.keeps_typed_and_selected_text();
    scene.cancels_by_keyboard();
    scene.shows_children();
    scene.folds_children();
    scene.shows_the_steps_of_a_flow();
    scene.retries_a_flow_and_skips_its_undo();
    scene.shows_names();
    scene.shows_a_crash();
    scene.asks_and_drains();
    assert_eq!(scene.page.errors(), [] as [Value; 0]);
}

impl Scene {
    fn new(page: Browser) -> Self {
        // The name is on the screenshots. Tests that run beside each other need names of their own.
        let pictured = std::env::var_os("SCREENSHOTS").is_some();
        let cluster = if pictured { "shop".to_owned() } else { cluster_name() };
        let mut scene = Self { page, cluster, shops: Vec::new() };
        for index in 0..3 {
            scene.start(index, "r41", "127.0.0.1:0");
        }
        for number in 1..=24 {
            scene.shops[1].run(&format!("import/{number}"), &[("step_ms", "500")]);
        }
        scene
    }

    fn start(&mut self, index: usize, revision: &str, http: &str) {
        let mut settings =
            vec!["--revision", revision, "--http", http, "--drain-budget-ms", "60000"];
        if index == 0 {
            settings.extend(["--read-token", READ_TOKEN, "--change-token", CHANGE_TOKEN]);
        }
        let id = format!("shop-{index}");
        let shop = Shop::start(&self.cluster, &id, self.shops.first(), &settings);
        self.shops.insert(index, shop);
    }

    fn go(&self, route: &str) {
        self.page.open(&format!("{}/#/{route}", self.shops[0].url()));
    }

    fn order(&self, order: &str, name: &str) {
        self.shops[1].post(&format!("/api/task/{order}"), &[("name", name)]).unwrap();
    }

    /// A task as another node than the page's has it.
    fn task(&self, name: &str) -> Value {
        serde_json::from_str(&self.shops[1].get(&format!("/api/task?name={name}")).unwrap())
            .unwrap()
    }

    fn enter(&self, token: &str) {
        self.page.until("document.activeElement.id === 'token'");
        self.page.press(&format!("{token}{ENTER}"));
    }

    fn asks_for_a_token(&self) {
        let page = &self.page;
        self.go("task?name=import/1");
        self.enter("not-the-token-of-this-node");
        page.sees("form", &["does not accept this token"]);
        page.look("token");

        self.enter(READ_TOKEN);
        page.sees(".standing", &["running"]);
        page.sees(".orders", &["is read-only"]);
        page.sees("#data", &["off until the service allows them"]);
        assert_eq!(
            page.eval("document.querySelector('.orders button:not([aria-disabled])')"),
            json!(null)
        );
        page.click("button", "Cancel…");
        assert_eq!(page.eval("document.querySelector('dialog').open"), false);

        page.click("button", "switch token");
        self.enter(CHANGE_TOKEN);
        page.sees("button:not([aria-disabled])", &["Pause"]);
        page.reload();
        page.sees("button:not([aria-disabled])", &["Pause"]);
        let lasting = page.eval(
            "[location.href, document.cookie, {...localStorage}, performance.getEntries().map(({name}) => name)]",
        );
        assert!(!lasting.to_string().contains(CHANGE_TOKEN), "{lasting}");
    }

    fn shows_the_steps_of_a_flow(&self) {
        self.shops[1].post("/checkout", &[("name", "order/7")]).unwrap();
        self.go("task?name=order/7");
        self.page.sees("#why", &["waits for the signal", "approval"]);
        self.page.sees("#timeline li > div", &["reserve <stock>", "done"]);
        self.page.sees("#timeline li > div", &["charge", "3 attempts", "the bank is busy"]);
        self.page.look("flow");
        self.order("cancel", "order/7");
        self.page.sees("#timeline li > div", &["approval", "interrupted"]);
        self.page.sees("#timeline li:last-child > div", &["command", "cancel"]);
    }

    fn retries_a_flow_and_skips_its_undo(&self) {
        let (page, shop, name) = (&self.page, &self.shops[1], ("name", "order/8"));
        shop.post("/checkout", &[name, ("undo_error", "the store is closed")]).unwrap();
        self.go("task?name=order/8");
        page.sees("#why", &["waits for the signal"]);
        let mut program = Command::new(env!("CARGO_BIN_EXE_handover"));
        program.env_clear().args(["--url", &shop.url(), "signal", "order/8", "approved", "false"]);
        assert!(program.output().unwrap().status.success());
        page.sees("#why", &["the order was rejected"]);
        page.click("button", "Retry from step…");
        page.until("document.activeElement.name === 'from'");
        page.press("approval");
        page.click("dialog button", "Run the steps again");
        page.sees("#why", &["waits for the signal"]);

        self.order("cancel", "order/8");
        page.sees("#why", &["an undo has given up", "the store is closed"]);
        page.look("undo");
        page.click("button", "Cancel without undo…");
        page.click("dialog button", "Skip the undos");
        page.sees(".standing", &["cancelled"]);
    }

    fn shows_a_task_that_fails(&self) {
        let page = &self.page;
        page.click("nav a", "Overview");
        page.sees("main", &["24 tasks", "nothing needs you", "as shop-0 sees it"]);
        page.until("!document.querySelector('#needs-you')");
        page.look("calm");
        self.shops[1].run(FAILING, &[("fault", "fails"), ("error", ERROR)]);
        page.sees("#needs-you li", &[FAILING, ERROR, "handover pause import/8812"]);
        page.sees("h1", &["1 NEEDS YOU"]);
        page.sees("[role=status]", &["1 thing needs you"]);
    }

    fn paints_soon(&self) {
        let page = &self.page;
        let source = format!("window.painted = {}", painted(&find("#nodes tbody tr", &[])));
        page.devtools("Page.addScriptToEvaluateOnNewDocument", json!({ "source": source }));
        let (mut times, mut bytes) = (Vec::new(), 0.0);
        for _ in 0..5 {
            page.devtools("Network.clearBrowserCache", json!({}));
            page.reload();
            times.push(
                page.eval("painted.then((at) => at - performance.timeOrigin)").as_f64().unwrap(),
            );
            let sum = "performance.getEntries().reduce((sum, entry) => sum + (entry.transferSize ?? 0), 0)";
            bytes = page.eval(sum).as_f64().unwrap();
        }
        let median = report("first screen painted with data, empty cache", times);
        println!("first screen transferred: {:.0} KB", bytes / 1000.0);
        assert!(median < 10_000.0 && (10_000.0..200_000.0).contains(&bytes));
    }

    fn shows_orders_soon(&self) {
        let page = &self.page;
        // A pause waits for the end of the step, which is not the page's time.
        self.shops[1].run("import/brisk", &[("step_ms", "10")]);
        self.go("task?name=import/brisk");
        page.sees(".standing", &["running"]);
        page.sees("#connection", &["Live"]);
        let orders = [("pause", "paused"), ("resume", "running")].into_iter().cycle();
        let times = orders.zip(0..15).map(|((order, state), round)| {
            page.eval(&format!("void (window.shown = {})", painted(&find(".standing", &[state]))));
            // Orders meet the page at all moments between its refreshes.
            sleep(Duration::from_millis(40 * round));
            let given = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
            self.order(order, "import/brisk");
            page.eval("shown").as_f64().unwrap() - given.as_secs_f64() * 1000.0
        });
        // Without events, the refresh every 2 s would give about 1,700 ms.
        assert!(report("an order on another node, until painted", times.collect()) < 1300.0);
        self.order("cancel", "import/brisk");
    }

    fn follows_a_rolling_deploy(&mut self) {
        self.go("");
        for (index, done) in [(2, "1 of 3"), (1, "2 of 3")] {
            self.shops.remove(index).terminate();
            self.start(index, "r42", "127.0.0.1:0");
            self.page.sees("#nodes tr", &[&format!("shop-{index}"), "r42", "up"]);
            self.page.sees(".deploy", &["r41 > r42", done]);
        }
        self.page.sees("#needs-you li", &[FAILING, ERROR]);
        self.page.look("first-screen");

        // The page's own node is the last. Its replacement has its address, as behind a load balancer.
        let http = self.shops[0].http.to_string();
        self.shops.remove(0).terminate();
        self.page.sees("#stale", &["shop-0 does not answer", "shows the state at"]);
        self.page.look("stale");
        self.start(0, "r42", &http);
        self.page.sees("#nodes tr", &["shop-0", "r42", "up"]);
        self.page.until("!document.querySelector('#stale, .deploy')");
        self.page.sees("#connection", &["Live"]);
        self.page.click("a", "History of the last hour");
        self.page.until("[...document.querySelectorAll('.tag')].filter((tag) => tag.textContent === 'drained').length === 3");
        self.page.look("history");
    }

    fn keeps_markup_as_text(&self) {
        let page = &self.page;
        let name = format!("<b>bold</b>&amp;?a=1#+%20'\"/{}", "long".repeat(30));
        let error = "<img src=x alt=markup></p><h1>heading</h1> missing field `id`";
        self.shops[1].run(&name, &[("fault", "fatal"), ("error", error)]);
        let is_text = |view: &str, css: &str| {
            page.sees(css, &[&name, error]);
            let elements = page.eval("document.querySelectorAll('b, img, h1').length");
            assert_eq!(elements, 1, "{view} has elements other than its own heading");
            page.look(&format!("markup-{view}"));
        };
        self.go("");
        is_text("first-screen", "#needs-you li");
        self.go("history");
        is_text("history", "tbody tr");
        self.go("tasks?failing=true");
        page.sees("h1", &["Tasks"]);
        is_text("tasks", "tbody tr");
        page.click("tbody a", &name);
        page.sees("h1", &[&name]);
        is_text("task", "main");
        // The name also survives the way back, in the query of an order.
        page.click("button", "Retry");
        page.sees("#history tr", &["command", "retry"]);
    }

    fn keeps_typed_and_selected_text(&self) {
        let page = &self.page;
        self.go("tasks");
        page.sees("tbody", &["import/24"]);
        page.look("tasks");
        page.click("label", "Name begins with");
        page.press("import/");
        page.refreshes();
        page.press("2");
        page.sees("#listed", &["6 tasks"]);
        page.click("thead a", "Name");
        page.sees("tbody tr:first-child", &["import/24"]);
        page.reload();
        page.sees("tbody tr:first-child", &["import/24"]);
        assert_eq!(page.eval("document.querySelector('[name=prefix]').value"), "import/2");

        // This sentence counts the attempts, so each refresh would change it.
        self.go("task?name=import/8812");
        page.sees("#why", &[ERROR]);
        let select = "(getSelection().selectAllChildren(document.querySelector('#why p')), String(getSelection()))";
        let selected = page.eval(select);
        page.sees("#connection", &["Paused for selected text"]);
        assert_eq!(page.eval("String(getSelection())"), selected);
        page.eval("getSelection().empty()");
        page.sees("#connection", &["Live"]);
        page.look("task");
    }

    fn cancels_by_keyboard(&self) {
        let page = &self.page;
        self.go("");
        page.reload();
        page.sees("#needs-you", &[FAILING]);
        page.press(TAB);
        assert_eq!(page.focused(), "Skip to the content");
        page.press(ENTER);
        assert_eq!(page.eval("document.activeElement.tagName"), "H1");
        page.tab_to(FAILING);
        assert_eq!(page.eval("getComputedStyle(document.activeElement).outlineStyle"), "solid");
        page.refreshes();
        page.press(ENTER);
        page.sees("h1:focus", &[FAILING]);
        page.sees("#why", &[ERROR]);

        page.tab_to("Cancel…");
        page.press(ENTER);
        page.sees("dialog button:focus", &["Keep it"]);
        page.press(ESCAPE);
        page.sees("button:focus", &["Cancel…"]);
        page.refreshes();
        assert_ne!(self.task(FAILING)["state"], "cancelled");

        page.press(ENTER);
        page.tab_to("Cancel the task");
        page.refreshes();
        page.look("cancel");
        page.press(ENTER);
        page.sees(".standing", &["cancelled"]);
        assert_eq!(page.focused(), "Cancel…");
        until("the other nodes know", || match self.task(FAILING) {
            task if task["state"] == "cancelled" => Ok(()),
            task => Err(task.to_string()),
        });
    }

    fn shows_children(&self) {
        self.shops[1].run("import/whole", &[("children", "2"), ("step_ms", "500")]);
        self.go("task?name=import/whole");
        self.page.sees("#children", &["part-0", "part-1"]);
        self.page.look("parent");
        self.page.click("#children a", "part-1");
        self.page.sees("#facts dl > div", &["Parent", "import/whole"]);
    }

    fn folds_children(&self) {
        let page = &self.page;
        self.shops[1].run("import/wide", &[("children", "22"), ("step_ms", "500")]);
        self.go("tasks?prefix=import/wide");
        page.sees("#listed", &["1 task,"]);
        page.click(".fold", "Children");
        page.sees(".child-pager", &["1 to 20 of 22"]);
        page.click("button", "Next children");
        page.refreshes();
        page.sees(".child-pager", &["21 to 22 of 22"]);
        page.sees("tr.child", &["part-9"]);
        assert_eq!(page.focused(), "Next children");
        page.look("unfolded");
        page.click(".fold", "Children");
        page.until("!document.querySelector('.child')");
        page.choose("kind", "import");
        page.sees("#listed", &["23 tasks"]);
        self.order("cancel", "import/wide");
    }

    fn shows_names(&self) {
        let (page, shops) = (&self.page, &self.shops);
        let markup = format!("user/<b>bold</b>&amp;?a=1#+%20'\"`voters`/{}", "long".repeat(30));
        shops[1].hold("name", &markup);
        shops[1].hold("lock", "report/today");
        page.click("nav a", "Names");
        page.sees("tbody tr", &["report/today", "lock", "shop-1"]);
        for shop in shops {
            shop.hold("lock", "report/today");
            shop.hold("group", &markup);
        }
        page.sees("tbody tr", &["report/today", "1 on shop-0", "1 on shop-2"]);
        page.sees("tbody tr", &[&markup, "3 members on shop-0, shop-1, shop-2"]);
        page.sees("#listed", &["1 name, 1 lock and 1 group"]);
        assert_eq!(page.eval("document.querySelectorAll('b, code').length"), 0);
        page.look("names");
        page.click("tbody a", "3 members");
        page.sees("#listed", &["3 members of", &markup]);
        page.look("members");

        (0..60).for_each(|number| shops[0].hold("name", &format!("user/{number:02}")));
        self.go("names?kind=name");
        page.click(".pager a", "Next");
        page.sees("tbody tr:first-child", &["user/50"]);
        page.click("label", "Name begins with");
        page.press("user/0");
        page.sees("tbody tr:first-child", &["user/00"]);

        self.go("tasks?prefix=report/");
        page.sees("#names tr", &["report/today", "shop-1"]);
        page.look("names-for-tasks");
        self.go("task?name=report/today");
        page.sees("#why", &["is a lock, held by shop-1", "3 callers on"]);
        page.look("lock");
    }

    fn shows_a_crash(&mut self) {
        let name = (1..=24)
            .map(|number| format!("import/{number}"))
            .find(|name| self.task(name)["node"] != "shop-2");
        let route = format!("task?name={}", name.expect("shop-2 does not run all tasks"));
        self.go(&route);
        self.page.click("button", "Move…");
        self.page.sees("dialog select:focus", &["shop-2"]);
        self.page.press("shop-2");
        self.page.click("dialog button", "Move the task");
        self.page.sees(".orders", &["The task has moved to shop-2"]);

        self.go("");
        self.page.sees("#nodes tr", &["shop-2", "up"]);
        drop(self.shops.remove(2));
        self.page.sees("#nodes tr", &["shop-2", "dead", "Last known"]);
        self.page.sees("#last-hour", &["1 crash"]);
        self.page.look("crash");
        self.go(&route);
        self.page.sees("#route li:last-child", &["taken over after a crash"]);
        self.page.sees(".standing", &["running"]);
        self.page.look("task-after-crash");
        self.start(2, "r42", "127.0.0.1:0");
    }

    fn asks_and_drains(&mut self) {
        let page = &self.page;
        self.go("");
        page.click("#nodes a", "shop-1");
        page.click("button", "Dry run");
        page.sees("#stop .why", &["yes"]);
        page.sees("#stop dl > div", &["would go to", "shop-"]);

        // This task has no other node to go to. Its step keeps the drain on the screen until the test cancels it.
        self.shops[1].run("import/stuck", &[("only", "shop-1"), ("fault", "hangs")]);
        page.sees("#stop .obstacles li", &["no: ", "import/stuck"]);
        page.sees("#tasks tr", &["import/", "shop-1"]);
        until("its step hangs", || match self.task("import/stuck") {
            task if task["activity"]["step"] == 4 => Ok(()),
            task => Err(task.to_string()),
        });
        page.look("node");
        page.click("button", "Drain…");
        page.sees("dialog", &["Drain shop-1?", "import/stuck"]);
        page.look("drain-question");
        page.click("dialog button", "Drain it anyway");
        page.sees("#drain", &["Handing over"]);
        page.look("draining");
        self.shops[2].post("/api/task/cancel", &[("name", "import/stuck")]).unwrap();
        page.sees(".standing", &["has left the cluster"]);
        page.sees("#drain", &["Drained in", "Handed over"]);
        page.look("drained");
        until("the process ends", || self.shops[1].exited().ok_or_else(String::new));
    }
}

/// Prints the times, and returns their median.
fn report(what: &str, mut times: Vec<f64>) -> f64 {
    times.sort_by(f64::total_cmp);
    let (count, median, worst) = (times.len(), times[times.len() / 2], times[times.len() - 1]);
    println!("{what}: median {median:.0} ms, at most {worst:.0} ms, of {count}");
    median
}
