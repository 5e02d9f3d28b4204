//! Pauses, rates and schedules.

use serde_json::json;

use super::Console;
use crate::browser::{ENTER, TAB};

const REASON: &str = "<b>supplier</b> is `down`";

impl Console {
    pub(crate) fn pauses_a_kind(&self) {
        let page = &self.page;
        self.wait_for_total("kind=import&state=running", 3);
        page.click("nav a", "Overview");
        page.click("#kinds a", "import");
        page.sees(".tiles", &[]);
        page.tab_to("Pause…");
        page.press(ENTER);
        page.sees("dialog input:focus", &[]);
        page.press(REASON);
        page.look("pause-question");
        page.press(ENTER);
        page.sees(".pause", &[REASON]);
        assert_eq!(page.focused(), "Resume");
        self.wait_for_total("kind=import&rest=held", 3);

        page.click("nav a", "Overview");
        page.sees("#paused li", &["The kind import is paused", REASON, "Paused for"]);
        page.sees("[aria-label='7 waiting: import']", &[]);
        page.look("paused");
        self.click_labelled("3 held: import");
        page.sees("#listed", &["3 tasks"]);
        page.sees("tbody .state", &["held"]);
    }

    pub(crate) fn resumes_a_kind(&self) {
        // No limit applies to this task, so only the pause has kept it waiting.
        self.wait_for_state("traced/1", "waiting");
        self.page.click("nav a", "Overview");
        self.page.click("#paused button", "Resume");
        self.page.until("!document.querySelector('#paused')");
        self.wait_for_state("traced/1", "finished");
        self.wait_for_total("kind=import&state=running&rest=awake", 3);
    }

    pub(crate) fn limits_and_pauses_a_key(&self) {
        let (page, demo) = (&self.page, &self.demo);
        page.click("nav a", "Keys");
        page.click("button", "Set a rate…");
        page.press(&format!("geocoder{TAB}fast{ENTER}"));
        page.sees("dialog .failed", &["is no rate"]);
        page.look("rate-question");
        page.press(&format!("{TAB}1/h{ENTER}"));
        demo.wait_for("/api/controls", "the rate is set", |it| it["rates"]["geocoder"] == "1/h");

        page.sees(".toast", &["The rate of geocoder is 1/h"]);
        page.click("button", "Pause a key…");
        page.press(&format!("customer/1{TAB}unpaid{ENTER}"));
        page.sees(".toast", &["customer/1 is paused"]);
        self.wait_for_total("key=customer/1&rest=held", 3);

        // Each task makes two calls, which would take a moment at the rate in the code.
        demo.sql(
            "select handover.start('calls/' || n, 'geocode', '2') from generate_series(1, 4) n",
        );
        page.sees("tbody tr", &["geocoder", "1/h", "replaces 10/s"]);
        page.sees("[data-label='waiting calls']", &["4"]);
        page.sees("tbody tr", &["customer/1", "paused", "unpaid"]);
        page.look("keys");
        self.click_labelled("Resume customer/1");
        page.sees(".toast", &["customer/1 is resumed"]);
        self.wait_for_total("key=customer/1&state=running&rest=awake", 3);
        self.wait_for_total("prefix=calls/&state=running", 4);

        self.click_labelled("Set rate… geocoder");
        page.press(&format!("10/s{ENTER}"));
        self.wait_for_total("prefix=calls/&state=finished", 4);
        page.sees(".toast", &["The rate of geocoder is 10/s"]);
        page.click("button", "Remove rate…");
        page.click("dialog button", "Remove the rate");
        demo.wait_for("/api/controls", "the rate is removed", |it| it["rates"] == json!({}));
    }

    pub(crate) fn steers_a_schedule(&self) {
        let page = &self.page;
        let shows = |text| page.sees("tbody tr", &["nightly-report", text]);
        page.click("nav a", "Schedules");
        page.sees("tbody tr", &["30 2 * * *", "Europe/Berlin", "active", ":00 in "]);
        self.click_labelled("Pause nightly-report");
        page.sees(".toast", &["command was sent"]);
        self.wait_for_state("schedule/nightly-report", "paused");
        shows("not while paused");

        self.click_labelled("Run now… nightly-report");
        page.click("dialog button", "Start a run");
        page.sees(".toast", &["Started nightly-report/"]);
        shows(" ago");
        page.look("schedules");
        self.click_labelled("Resume nightly-report");
        shows("active");

        page.click("tbody a", "nightly-report");
        page.click(".fold", "Children");
        page.sees("tr.child", &["europe"]);
    }
}
