"""An admission controller over ready instances, with predictions that the test sets."""

from kvferry.router.admission.controller import Controller
from kvferry.router.admission.limits import Limits
from kvferry.router.admission.queue import Entry
from kvferry.router.fleet.instances import VLLM, Instance, KvFormat
from kvferry.router.fleet.registry import Registry
from kvferry.router.scheduling.demand import Demand
from kvferry.router.scheduling.forecast import Prediction, PrefillPlan
from kvferry.router.scheduling.scheduler import Scheduler
from kvferry.types import Role

NOW = 100.0
TPOT = 0.05


class Pools(Scheduler):
    """The models ``m`` and ``other``, each with ``size`` instances per role. Prefill takes a second per 1,000 tokens.

    ``prefills``, ``decodes`` and ``profile`` are those of ``m``, which also has the adapter ``m-lora``.
    """

    def __init__(self, size=2, **limits):
        super().__init__(Registry())
        instances = []
        for model in ("m", "other"):
            for role in (Role.PREFILL, Role.DECODE):
                for number in range(size):
                    name = f"{model}-{role.value}-{number}"
                    instances.append(Instance(name, role, (model, f"{model}-lora"), KvFormat(engine=VLLM)))
        self.registry.set_instances(instances, 0)
        for status in self.registry.statuses():
            self.registry.record_probe(status.pair, None, 0)
        self.prefills, self.decodes = map(list, next(self.registry.find_ready("m", VLLM)))
        self.profile = self.get_profile(self.decodes[0].instance)
        self.profile.prefill.num_samples = 1
        self.profile.step.num_samples = 1
        self.controller = Controller(self, Limits(**limits))
        self.prefill_choice = self.prefills[0]
        self.rejections = []

    def estimate(self, demand, now):
        num_tokens = demand.prompt_tokens or demand.prompt_bytes // 4
        queue = max(0.0, self.prefill_choice.backlog.prefills.busy_until - now)
        plan = PrefillPlan(self.prefill_choice, queue, 0.0, num_tokens / 1000, num_tokens)
        return Prediction(plan, self.decodes[0], 0.0, 0.0, TPOT)

    def occupy_prefills(self, seconds, load=2):
        for record in self.prefills:
            record.load = load
            record.backlog.prefills.busy_until = NOW + seconds

    def submit(self, num_tokens=1000, model="m", tenant="", now=NOW, **demand):
        entry = Entry(Demand(model, prompt_tokens=num_tokens, engine=VLLM, **demand), tenant, now)
        if rejection := self.controller.submit(entry, now):
            self.rejections.append(rejection)
        return entry

    def admits(self, *args, **options):
        """Submit a request, and return whether it runs at once."""
        return self.submit(*args, **options) in self.controller.running
