//! The first screen and the charts.

use super::{Console, VIDEO};
use crate::browser::{HOME, RIGHT, TAB, find};
use crate::support::until;

impl Console {
    /// A slow machine only makes requests rarer, so these bounds hold under any load.
    pub(crate) fn limits_its_requests(&self) {
        self.go("");
        self.page.sees("#connection", &["Live"]);
        let mut numbers = (1001..).step_by(10);
        let times = until("the page has refreshed 28 times while tasks end", || {
            self.demo.enqueue("email", numbers.next().unwrap(), 1);
            Some(self.requests("api/overview")).filter(|it| it.len() >= 28).ok_or_else(String::new)
        });
        // After a burst of 20, each refresh waits a second.
        assert!(times[27] - times[0] > 7000.0, "{times:?}");
        let trends = self.requests("api/trends");
        assert!(!trends.is_empty() && trends.is_sorted_by(|a, b| b - a > 5000.0), "{trends:?}");

        let hidden_at = self.set_hidden(true);
        self.demo.enqueue("geocode", 1, 1);
        self.wait_for_state("geocode/1", "finished");
        assert!(self.requests("api/").iter().all(|at| *at <= hidden_at));
        self.set_hidden(false);
    }

    /// The driver cannot observe a tab that is really hidden. Returns the page's time.
    fn set_hidden(&self, hidden: bool) -> f64 {
        let now = self.page.eval(&format!(
            "(Object.defineProperty(document, 'hidden', {{ value: {hidden}, configurable: true }}),
              document.dispatchEvent(new Event('visibilitychange')), performance.now())"
        ));
        now.as_f64().unwrap()
    }

    pub(crate) fn warns_of_a_kind_with_long_steps(&self) {
        let page = &self.page;
        self.wait_for_state("video/short", "finished");
        // This task has only one step. While that is within the budget of 3 s, only the kind's
        // earlier steps can explain the warning.
        let row = find("#nodes tr", &["wait: a step of video/new"]);
        let is_early = format!(r"/^(\d+\sms|[12]\ss)$/.test({row}?.cells[4].textContent)");
        until("a step that has just begun gets a warning", || {
            self.demo
                .sql(&format!("select handover.start('video/new', '{VIDEO}', '1', again => true)"));
            (page.eval(&is_early) == true).then_some(()).ok_or_else(String::new)
        });

        self.demo.sql(&format!("select handover.start('video/long', '{VIDEO}', '1000')"));
        let task = self.demo.wait_for("/api/task?name=video/long", "it runs", |it| {
            it["activity"]["step_ms"].is_u64()
        });
        page.click("#nodes a", task["node"].as_str().unwrap());
        page.click("button", "Dry run");
        page.sees("#stop dl > div", &["Steps over 3", "video/long"]);
        page.look("long-steps");
    }

    pub(crate) fn charts_the_backlog(&self) {
        let page = &self.page;
        // A day of an earlier kind, with the same numbers in each minute.
        self.demo.sql(
            "insert into handover.samples
                 (minute, kind, started, wait_sum_ms, wait_max_ms, finished, failed, failed_attempts, backlog)
             select handover.unix_ms(now()) / 60000 - n, 'export', 4, 20000, 9000, 3, 1, 2, 50
             from generate_series(0, 1440) n",
        );
        page.click("nav a", "Kinds");
        page.sees(".chart", &["Backlog", "peak"]);
        page.look("kinds");
        page.click("tbody a", "import");
        page.sees(".tiles div", &["Waiting8"]);
        // The peak is higher if a sample predates the start of the first three imports.
        page.until("document.querySelector('.reading strong')?.textContent >= 8");
        page.look("kind");

        self.go("kind?name=export");
        page.sees(".chart", &["Backlog", "Last hour", "peak 50"]);
        page.tab_to("Last day");
        page.press(&format!("{TAB}{HOME}{RIGHT}{RIGHT}{RIGHT}{RIGHT}"));
        // The bars move left when a minute ends.
        page.until("['3', '4'].includes(document.activeElement.ariaValueNow)");
        page.sees(".chart", &["Throughput", "per minute", " to ", "finished 3"]);
        page.sees(".chart", &["Waiting time", "seconds", "mean 5\u{a0}s", "longest 9\u{a0}s"]);
        page.click("a", "Last day");
        page.sees(".chart", &["per 15 minutes", "Last day"]);
        page.tap(".plot");
        page.sees(".chart", &["Failures", " to ", "tasks 15", "attempts 30"]);
        page.look("day");
    }
}
