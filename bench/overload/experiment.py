"""Measure one deployment: its capacity, a spike with its recovery, and the plot's other points."""

import argparse
import time
from collections import Counter
from collections.abc import Sequence
from statistics import fmean
from typing import Any, Final

from bench.builds import BenchmarkError
from bench.measuring import CpuWatch, cpu_seconds
from bench.overload.deployment import Deployment
from bench.overload.load import BUCKETS_PER_SECOND, Phase, Tally, recovery_seconds
from bench.overload.monitors import machine_timings, peak_memory, probing
from bench.overload.pool import OTHER_HOST

CALLERS: Final = (16, 128, 512, 2048)
"""The steps of the closed loop. More callers allow larger batches, and so a higher rate."""
LATENCY_SHARE: Final = 0.7
"""A step has no more callers than the previous rate serves in this share of the timeout."""
GROWTH_MIN: Final = 1.5
"""A step is worth its time only with this many times the callers of the previous one."""
CALM_FACTOR: Final = 0.5
RAMP: Final = ((0.2, 1.0), (0.3, 1.0), (0.4, 1.0), (0.45, 1.0))
"""Factors and seconds before the calm phase. Opening its connections at once would be a spike."""
LIGHT_PER_SECOND: Final = 20.0
LIGHT_FACTOR_MAX: Final = 0.05
LEAD_IN_SECONDS: Final = 1.5
"""How long a point's load runs before it is measured, so that queues and retries build up."""
START_SECONDS: Final = 0.05
IDLE_CORES: Final = 0.25
IDLE_SAMPLE_SECONDS: Final = 0.2
DRAIN_SECONDS_MAX: Final = 10.0


class Experiment:
    def __init__(self, deployment: Deployment, options: argparse.Namespace) -> None:
        self._deployment = deployment
        self._options = options
        self._ca = deployment.store.tls.ca if deployment.store.tls else None
        self._source = None if options.one_address else OTHER_HOST

    def run(self) -> dict[str, Any]:
        """Return the figures for the result file."""
        options = self._options
        # The probes use CPU time during the spike too.
        with probing(self._deployment.probes, self._ca, self._source):
            best = max(self._saturate(), key=lambda step: step["per_second"])
            # The best short step is one without a compaction, which no spike can match.
            with machine_timings() as usual:
                best = self._closed_loop(best["callers"], options.spike_seconds / 2)
        capacity = options.capacity or best["per_second"]
        if not capacity:
            raise BenchmarkError("no request of the closed loop succeeded in time; raise --quota")
        with machine_timings() as later:
            spike = self._spike(capacity)
        found = {"capacity": capacity, "closed_loop": best, **spike, "points": []}
        found["machine_speed"] = fmean(usual) / fmean(later)
        for factor in options.points:
            self._drain()
            plan = [(factor, LEAD_IN_SECONDS), (factor, options.point_seconds)]
            found["points"].append(self._offer(capacity, plan)[-1])
            _print_phase("point", found["points"][-1])
        return found

    def _saturate(self) -> list[dict[str, Any]]:
        """Add callers for as long as their requests can be expected to succeed in time."""
        options = self._options
        steps: list[dict[str, Any]] = []
        latency = LATENCY_SHARE * options.timeout
        for callers in CALLERS:
            # By Little's law, the latency is the number of callers divided by the rate.
            fitting = int(steps[-1]["per_second"] * latency) if steps else callers
            if steps and fitting < GROWTH_MIN * steps[-1]["callers"]:
                break
            steps.append(self._closed_loop(min(callers, fitting), options.capacity_seconds))
        return steps

    def _closed_loop(self, callers: int, duration: float) -> dict[str, Any]:
        deployment = self._deployment
        with CpuWatch(deployment.servers.copy) as cpu, peak_memory(deployment.servers) as peaks:
            began = time.time()
            step = deployment.busy.call("saturate", callers, duration)
            ended = time.time()
        used = max(
            seconds / (ended - began) / deployment.quotas[name].cores
            for name, seconds in cpu.between(began, ended).items()
        )
        print(
            f"  closed loop, {step['callers']} callers: {step['per_second']:,.0f}/s with "
            f"{used:.0%} of the quota, errors {step['errors']}",
            flush=True,
        )
        return {**step, "quota_used": used, "memory_mb": peaks}

    def _spike(self, capacity: float) -> dict[str, Any]:
        deployment, options, store = self._deployment, self._options, self._deployment.store
        plan = {
            "before": (CALM_FACTOR, options.before_seconds),
            # Requests that are still in flight when the spike begins say nothing about calm times.
            "gap": (CALM_FACTOR, options.timeout),
            "spike": (options.factor, options.spike_seconds),
            "after": (CALM_FACTOR, options.after_seconds),
        }
        deployment.lift_quotas()  # The preparations must leave no backlog.
        deployment.call_both("hold")
        terms = store.terms()
        self._drain()
        with (
            probing(deployment.probes, self._ca, self._source) as probes,
            peak_memory(deployment.servers) as memory,
        ):
            offered = self._offer(capacity, [*RAMP, *plan.values()])
        phases = dict(zip(plan, offered[len(RAMP) :], strict=True))
        del phases["gap"]
        for name, phase in phases.items():
            _print_phase(name, phase)
        deployment.lift_quotas()  # Even a store that has not recovered must answer what follows.
        busy_lost, light_lost = deployment.call_both("release")
        return {
            **phases,
            "probes": len(probes),
            "failed_probes": Counter(filter(None, probes)),
            "elections": store.terms() - terms,
            "lost": None if busy_lost is None else {"busy": busy_lost, "light": light_lost},
            "memory_mb": memory,
        }

    def _offer(self, capacity: float, plan: Sequence[tuple[float, float]]) -> list[dict[str, Any]]:
        """Run both clients through phases, each given as a multiple of the capacity and a time."""
        busy, light = self._deployment.busy, self._deployment.light
        light_rate = min(LIGHT_PER_SECOND, LIGHT_FACTOR_MAX * capacity)
        with CpuWatch(lambda: {**self._deployment.servers, "generator": busy.pid}) as cpu:
            begin = time.time() + START_SECONDS
            light.start("offer", begin, [Phase(light_rate, seconds) for _, seconds in plan])
            busy.start("offer", begin, [Phase(by * capacity, seconds) for by, seconds in plan])
            tallies = zip(plan, busy.result(), light.result(), strict=True)
        phases = []
        for (factor, seconds), of_busy, of_light in tallies:
            phase = summarize(Tally(**of_busy), Tally(**of_light), capacity, seconds)
            used = cpu.between(begin, begin + seconds)
            cores = {name: total / seconds for name, total in used.items()}
            phases.append({"factor": factor, **phase, "cores": cores})
            begin += seconds
        return phases

    def _drain(self) -> None:
        """Let the servers finish their backlog without the quota, so the next load starts clean."""
        deployment = self._deployment
        deployment.lift_quotas()
        deployment.reset_clients()
        deadline = time.monotonic() + DRAIN_SECONDS_MAX
        while time.monotonic() < deadline:
            before = sum(map(cpu_seconds, deployment.servers.values()))
            time.sleep(IDLE_SAMPLE_SECONDS)
            used = sum(map(cpu_seconds, deployment.servers.values())) - before
            if used < IDLE_CORES * IDLE_SAMPLE_SECONDS:
                break
        deployment.restore_quotas()


def summarize(busy: Tally, light: Tally, capacity: float, seconds: float) -> dict[str, Any]:
    """Return a phase's figures. `offered`, `attempts` and `useful` are multiples of `capacity`."""
    full = capacity * seconds
    return {
        "offered": sum(busy.arrivals) / full,
        "attempts": busy.attempts / full,
        "useful": busy.completed / full,
        "succeeded": sum(busy.successes) / max(1, sum(busy.arrivals)),
        "errors": busy.errors,
        "successes_by_second": [
            sum(busy.successes[first : first + BUCKETS_PER_SECOND])
            for first in range(0, len(busy.successes), BUCKETS_PER_SECOND)
        ],
        "recovery_seconds": recovery_seconds(busy),
        "generator_lag_seconds": busy.lag_seconds,
        "light_succeeded": sum(light.successes) / max(1, sum(light.arrivals)),
        "light_errors": light.errors,
    }


def _print_phase(name: str, phase: dict[str, Any]) -> None:
    cores = ", ".join(f"{process} {used:.0%}" for process, used in phase["cores"].items())
    print(
        f"  {name}: offered {phase['offered']:.2f}x, attempts {phase['attempts']:.2f}x, "
        f"useful {phase['useful']:.2f}x, errors {phase['errors']}\n"
        f"    successes by second of arrival: {phase['successes_by_second']}\n"
        f"    light client: {phase['light_succeeded']:.1%}, errors {phase['light_errors']}\n"
        f"    CPU: {cores}; generator lag {phase['generator_lag_seconds']:.2f} s",
        flush=True,
    )
