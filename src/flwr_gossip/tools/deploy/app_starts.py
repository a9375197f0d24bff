"""Lets a site's ClientApp take as long to start as its machine needs.

Flower gives the process 30 s to import Flower. Then it launches another, and refuses the first with
tracebacks. On a slow device, the processes pile up and none succeeds. So the site extends that time
for as long as the process lives.
"""

from __future__ import annotations

import os
import signal
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass

from flwr_gossip.server_free.flower_internals.supernode import SuperNodeLoop
from flwr_gossip.server_free.support.process_tree import ProcessStatus

SLOW_S = 30.0
LONGEST_S = 600.0
_LAUNCH_S = 20.0
"""Seconds without a process after which the ClientApp has died, and is not still being launched."""

_ADVICE = "Install Flower on a local disk, and reduce the machine's load."
_SLOW = f"The ClientApp needs over {SLOW_S:g} s to import Flower, which delays each run. {_ADVICE}"
_HANGS = f"The ClientApp has not imported Flower in {LONGEST_S:g} s, so it is ended. {_ADVICE}"
_DIED = "The ClientApp has died while it imported Flower. Check that the machine has enough memory."


@dataclass(slots=True)
class AppStarts:
    """Follows the starts of a SuperNode's ClientApps, and passes their problems to ``say``."""

    loop: SuperNodeLoop
    say: Callable[[str], None]
    _task: int | None = None
    _age_s: float = 0.0
    _missing_s: float = 0.0

    def check(self, processes: Sequence[ProcessStatus], step_s: float) -> None:
        """Act on the SuperNode's process tree, ``step_s`` after the previous check."""
        task = self.loop.starting_task()
        if task != self._task:
            self._task = task
            self._age_s = self._missing_s = 0.0
        if task is None:
            return
        # The SuperNode's child is the SuperExec, which launches the apps.
        launchers = {process.pid for process in processes if process.parent == processes[0].pid}
        apps = [p for p in processes if p.parent in launchers and p.state != "Z"]
        self._age_s += step_s
        is_missing = launchers and not apps  # without Linux's /proc, there are no processes
        self._missing_s = self._missing_s + step_s if is_missing else 0.0
        if self._missing_s >= _LAUNCH_S:
            self.say(_DIED)
            self.loop.fail(task)
        elif self._age_s >= LONGEST_S:
            self.say(_HANGS)
            for app in apps:
                with suppress(ProcessLookupError):
                    os.kill(app.pid, signal.SIGKILL)
            self.loop.fail(task)
        else:
            self.loop.extend(task)
            if self._age_s > SLOW_S:
                self.say(_SLOW)
