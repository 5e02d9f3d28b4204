//! How a trial compares users' values.

use std::collections::{HashMap, HashSet};

use super::*;

/// Answers with a list, and with collections in hash order.
struct Members(Vec<u8>);

impl Task for Members {
    const KIND: &'static str = "members";
    type Args = ();
    type State = ();
    type Output = ();

    async fn step(&self, cx: &mut Cx, (): &(), (): &mut ()) -> Result<Step<()>> {
        let Some(request) = cx.receive::<()>().await else { return Ok(Step::More) };
        let set = || (0..12).collect::<HashSet<u8>>();
        let by_pair: HashMap<(u8, u8), _> = (0..5).map(|it| ((it, it), set())).collect();
        cx.emit(&set())?;
        request.answer((self.0.clone(), Some(set()), by_pair));
        Ok(Step::More)
    }
}

fn asked(list: fn() -> Vec<u8>) -> Trial<Members> {
    Trial::new(move |_| Members(list()), ()).ask_after(Duration::ZERO, ()).until_answered()
}

#[test]
fn order_counts_in_a_list_but_not_in_a_hash_set() {
    asked(|| vec![2, 1]).assert_survives();
    let shuffled = asked(|| Vec::from_iter((0..30).collect::<HashSet<u8>>()));
    assert!(shuffled.check().unwrap_err().problem.starts_with("two runs differ"));
}

#[test]
fn output_that_cannot_be_decoded_fails_the_trial() {
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Rest {
        #[serde(skip_serializing_if = "Vec::is_empty")]
        left: Vec<u8>,
    }
    struct Finish;
    impl Flow for Finish {
        const KIND: &'static str = "finish";
        type Args = ();
        type Output = Rest;

        async fn run(&self, _: &mut FlowCx, (): &()) -> Result<Rest> {
            Ok(Rest { left: Vec::new() })
        }
    }
    let problem = Trial::new(|_| Finish, ()).check().unwrap_err().problem;
    assert!(problem.contains("output") && problem.contains("missing field `left`"), "{problem}");
}
