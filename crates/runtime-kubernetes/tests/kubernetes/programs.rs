//! Programs in sessions deliver their complete output, or fail.

use std::time::Duration;

use futures::StreamExt as _;
use regent_runtime::Runtime as _;

use crate::namespace::{SLEEP, TestNamespace, exec, session, shell};

/// Regression: a ping of the API server reset its connection to the engine while the end of the output was in flight. The
/// API server then reported exit code 0.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kubernetes: tests/suites/run.sh kubernetes"]
async fn slow_reader_receives_all_output_and_the_exit_code() {
    /// More than all buffers on the way, so that they are full when the program exits.
    const SIZE: usize = 24 << 20;
    /// Pace of the reader. The buffers then last for about the five seconds between two pings.
    const TIME_PER_BYTE: Duration = Duration::from_micros(1);
    let namespace = TestNamespace::new("slow").await;
    let runtime = namespace.open().await;
    let spec = shell(session("slow"), SLEEP);
    runtime.start(&spec).await.unwrap();
    let read_slowly = async || {
        let mut program = exec(&runtime, &spec, &format!("head -c {SIZE} /dev/zero; exit 3")).await;
        let mut received = 0;
        while let Some(piece) = program.output.next().await {
            let size = piece.unwrap().1.len();
            received += size;
            tokio::time::sleep(TIME_PER_BYTE * u32::try_from(size).unwrap()).await;
        }
        assert_eq!((received, program.exit.await), (SIZE, Ok(3)));
    };
    // The fault spares one program in five.
    tokio::join!(read_slowly(), read_slowly(), read_slowly());
}

#[tokio::test]
#[ignore = "needs Kubernetes: tests/suites/run.sh kubernetes"]
async fn silent_program_survives_keep_alive_messages() {
    let namespace = TestNamespace::new("silent").await;
    let runtime = namespace.open().await;
    let spec = shell(session("silent"), SLEEP);
    runtime.start(&spec).await.unwrap();
    let program = exec(
        &runtime,
        &spec,
        "until [ -e /tmp/go ]; do sleep 0.1; done; exit 3",
    )
    .await;
    tokio::time::pause();
    tokio::time::advance(Duration::from_mins(10)).await;
    tokio::time::resume();
    let go = exec(&runtime, &spec, "touch /tmp/go").await;
    assert_eq!((go.exit.await, program.exit.await), (Ok(0), Ok(3)));
}
