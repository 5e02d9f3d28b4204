//! Finding tasks, and reading their details.

use serde_json::json;

use super::Console;
use crate::browser::{ENTER, TAB, find};
use crate::support::until;

const TRACE_ID: &str = "4bf92f3577b34da6a3ce929d0e0e4736";

impl Console {
    pub(crate) fn shows_the_results_of_yesterday(&self) {
        let page = &self.page;
        self.wait_for_state("email/7", "finished");
        page.click("nav a", "Tasks");
        page.until("!document.querySelector('[name=kind]').value");
        page.choose("state", "finished");
        page.choose("time", "yesterday");
        page.reload();
        page.sees("#listed", &[]);
        page.click("label", "Name begins with");
        page.press("email/7");
        // Repeated, in case midnight passes.
        let lists = |days, expected: &str| {
            until(expected, || {
                self.backdate("email/7", days);
                let shown = page.eval(&find("main", &[expected]));
                shown.is_object().then_some(()).ok_or_else(String::new)
            });
        };
        lists(0, "No task matches");
        lists(1, "12:00:00");
        page.look("yesterday");

        page.eval("performance.clearResourceTimings()");
        page.click("tbody a", "email/7");
        page.sees("#facts dt", &["Ended"]);
        page.tab_to("Show data");
        assert_eq!(self.requests("api/task/data").len(), 0);
        page.press(ENTER);
        page.sees(".json", &["Output", r#""delivered_to": "user7@example.com""#]);
        page.look("output");
        page.click("button", "Hide data");
        page.until("!document.querySelector('.json')");
    }

    pub(crate) fn filters_by_a_typed_time(&self) {
        let page = &self.page;
        // 2020-02-02 at 12:00 UTC.
        self.demo.sql("update handover.tasks set ended_ms = 1580644800000 where name = 'email/7'");
        self.go("tasks?time=range&to=2020-02-02T12:01");
        page.sees("#listed", &["1 task,"]);
        page.choose("time", "range");
        page.press(&format!("{TAB}020220201159A"));
        page.until("location.hash.includes('from=2020-02-02T11%3A59')");
        page.sees("tbody tr:only-child", &["email/7", "2020-02-02 12:00:00"]);
        page.look("range");
        page.press("P");
        page.sees(".trouble", &["ends before it begins"]);
        self.go("tasks?time=range&from=tonight");
        page.sees(".trouble", &["is not a time"]);
    }

    pub(crate) fn shows_the_trace_and_exact_data(&self) {
        let page = &self.page;
        let note = json!(r#"<img> "a, {b": [\"#);
        let args = json!({
            "customer": u64::MAX, "pages": 1, "api_key": "demo-secret", "notes": [note, {}],
        });
        self.demo.sql(&format!(
            "select handover.set_trace('00-{TRACE_ID}-00f067aa0ba902b7-01');
             select handover.start('traced/1', 'import', '{args}')"
        ));
        self.go("task?name=traced/1");
        page.sees("#facts dl > div", &["Trace id", TRACE_ID]);
        page.click("button", "Show data");
        let notes = format!("\"notes\": [\n    {note},\n    {{}}\n  ]");
        page.sees(".json", &[&u64::MAX.to_string(), r#""api_key": "<redacted>""#, &notes]);
        page.look("trace");

        self.go("tasks?state=held");
        page.click("label", "Key");
        page.press("customer/");
        page.sees("#listed", &["0 tasks"]);
        page.press("1");
        page.click("tbody a", "import/");
        page.sees("#facts dl > div", &["Key", "customer/1"]);
        page.click("button", "Show data");
        page.sees(".json", &["State", r#""rows": "#]);
    }

    pub(crate) fn tells_sleepers_from_running_tasks(&self) {
        let page = &self.page;
        page.click("nav a", "Overview");
        self.click_labelled("2 sleeping: onboarding");
        page.sees("#listed", &["2 tasks"]);
        page.sees("tbody .state", &["sleeping"]);
        page.look("sleepers");
        for state in ["running", "waiting"] {
            page.choose("state", state);
            page.reload();
            page.sees("#listed", &["0 tasks"]);
        }
    }
}
