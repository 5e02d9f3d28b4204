//! Waits in `Cx::idle`, inside a step.

use super::*;

#[test]
fn quiet_step_does_not_time_out_and_stores_no_result_after_none() {
    let mut run = trial(flow!(|f, _| {
        let read = f.step("read", |mut s| async move {
            let mut count = s.resumed().await.unwrap_or(0);
            while count < 3 && s.idle(sleep(DAY)).await.is_some() {
                count += 1;
                s.checkpoint(&count).await;
            }
            Ok(count)
        });
        read.timeout(600 * SECOND).retry(Retry::default().attempts(1)).await
    }))
    .start();
    run.advance(DAY + DAY / 2);
    run.hand_over();
    assert!(run.elapsed() < DAY + DAY / 2 + SECOND);
    assert_eq!(run.finish(), Ok(3));
    assert!(run.elapsed() < 3 * DAY + DAY / 2 + SECOND);
}
