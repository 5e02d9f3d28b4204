//! An operator's everyday work on the page, in headless Chromium, against the demo's three
//! processes and Postgres. `SCREENSHOTS` works as for `page.rs`.

mod bulk;
mod controls;
mod tasks;
mod tokens;
mod watching;

use crate::browser::Browser;
use crate::demo::Demo;
use serde_json::Value;

const VIDEO: &str = "video-transcoding-high-resolution";

/// The second node serves the page, and the first node confirms the effects.
struct Console {
    page: Browser,
    demo: Demo,
}

#[test]
#[ignore = "needs Chromium: run .ci/system-tests"]
fn an_operator_sees_finds_and_steers_tasks() {
    let page = Browser::start();
    let demo = Demo::with_postgres(&["--idle"]);
    let console = Console { page, demo };
    console.start_work();
    console.limits_its_requests();
    console.warns_of_a_kind_with_long_steps();
    console.pauses_a_kind();
    console.retries_recent_failures();
    console.dismisses_a_failure();
    console.shows_the_results_of_yesterday();
    console.filters_by_a_typed_time();
    console.shows_the_trace_and_exact_data();
    console.tells_sleepers_from_running_tasks();
    console.charts_the_backlog();
    console.resumes_a_kind();
    console.pauses_and_resumes_by_filter();
    console.stops_and_continues_a_long_cancel();
    console.limits_and_pauses_a_key();
    console.steers_a_schedule();
    assert_eq!(console.page.errors(), [] as [Value; 0]);
}

impl Console {
    fn start_work(&self) {
        // The imports outlast the test, so their counts are exact: 3 run and 7 wait.
        self.demo.sql(&format!(
            r#"select handover.start('import/' || n, 'import',
                   '{{"customer": 1, "pages": 100000, "api_key": "demo-secret"}}',
                   limit_key => 'customer/1', limit_max => 3) from generate_series(1, 10) n;
               select handover.start('video/short', '{VIDEO}', '1')"#
        ));
        self.demo.enqueue("email", 1, 30);
        self.demo.enqueue("onboarding", 1, 2);
    }

    fn go(&self, route: &str) {
        self.page.open(&format!("{}/#/{route}", self.demo.urls[1]));
    }

    /// Clicks the button or link that has this name for a screen reader.
    #[track_caller]
    fn click_labelled(&self, label: &str) {
        self.page.click(&format!("[aria-label='{label}']"), "");
    }

    fn wait_for_total(&self, filter: &str, total: u64) {
        let what = format!("{total} tasks match {filter}");
        self.demo.wait_for(&format!("/api/tasks?{filter}&limit=1"), &what, |it| {
            it["total"] == total && it["backlog_error"].is_null()
        });
    }

    fn wait_for_state(&self, name: &str, state: &str) {
        self.demo.wait_for(&format!("/api/task?name={name}"), state, |it| it["state"] == state);
    }

    /// Moves the end of a task to noon UTC, some days ago.
    fn backdate(&self, name: &str, days: u32) {
        self.demo.sql(&format!(
            "update handover.tasks
             set ended_ms = (handover.unix_ms(now()) / 86400000 - {days}) * 86400000 + 43200000
             where name = '{name}'"
        ));
    }

    /// The times in milliseconds at which the page has begun its completed requests for a path.
    fn requests(&self, path: &str) -> Vec<f64> {
        let times = self.page.eval(&format!(
            "performance.getEntriesByType('resource')
                .filter((it) => it.name.includes('{path}')).map((it) => it.startTime)"
        ));
        serde_json::from_value(times).unwrap()
    }
}
