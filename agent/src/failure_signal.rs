//! Reports that the agent cannot continue: a panic in one of its threads or tasks, or a failed journal. The process then ends in order and is
//! restarted by its supervisor, while the replicas keep running.

use std::thread::JoinHandle;

use tokio::sync::watch;

#[derive(Clone, Debug)]
pub(crate) struct FailureSignal(watch::Sender<Option<String>>);

/// Reports a panic that unwinds through its scope.
struct PanicGuard {
    signal: FailureSignal,
    name: String,
}

impl FailureSignal {
    pub(crate) fn new() -> (Self, watch::Receiver<Option<String>>) {
        let (sender, receiver) = watch::channel(None);
        (Self(sender), receiver)
    }

    /// Keeps the first reason.
    pub(crate) fn report(&self, reason: String) {
        self.0.send_if_modified(|first| first.is_none() && first.replace(reason).is_none());
    }

    pub(crate) fn spawn_thread(
        &self,
        name: &str,
        run: impl FnOnce() + Send + 'static,
    ) -> std::io::Result<JoinHandle<()>> {
        let guard = self.guard(name);
        std::thread::Builder::new().name(name.to_owned()).spawn(move || {
            let _guard = guard;
            run();
        })
    }

    /// Reports a panic of a task.
    pub(crate) async fn watch_task<T>(self, name: &'static str, task: impl Future<Output = T>) -> T {
        let _guard = self.guard(name);
        task.await
    }

    fn guard(&self, name: &str) -> PanicGuard {
        PanicGuard { signal: self.clone(), name: name.to_owned() }
    }
}

impl Drop for PanicGuard {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.signal.report(format!("{} panicked, see the log before this line", self.name));
        }
    }
}

/// Continues a panic of a blocking thread in the task that waits for it.
pub(crate) fn propagate_panic<T>(joined: Result<T, tokio::task::JoinError>) -> T {
    joined.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_panic_in_a_thread_or_task_is_reported() {
        let (signal, mut reason) = FailureSignal::new();
        signal.spawn_thread("calm", || {}).expect("a thread").join().expect("no panic");
        assert_eq!(*reason.borrow_and_update(), None);
        let thread = signal.spawn_thread("worker-1", || panic!("on purpose")).expect("a thread");
        thread.join().expect_err("it panicked");
        assert!(reason.borrow_and_update().as_ref().is_some_and(|reason| reason.starts_with("worker-1 panicked")));

        let (signal, reason) = FailureSignal::new();
        tokio::spawn(signal.watch_task("sessions", async { panic!("on purpose") })).await.expect_err("it panicked");
        assert!(reason.borrow().as_ref().is_some_and(|reason| reason.starts_with("sessions panicked")));
    }
}
