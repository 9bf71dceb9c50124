// Resources that the sessions of each agent reserve. Events of agents do not contain them, so they are added up here.
import { computed } from '@preact/signals';
import type { Agent, Session } from '../api/types';
import { quantity } from '../text';
import { sessions } from './live';

export interface Usage {
  /** Sessions that are awake or paused. */
  sessions: number;
  stopped: number;
  cpu: number;
  memory: number;
  gpu: number;
}

const NOTHING: Usage = { sessions: 0, stopped: 0, cpu: 0, memory: 0, gpu: 0 };
const ENDED: readonly string[] = ['terminated', 'failed', 'lost'];

const byAgent = computed(() => addUp(sessions.all.value));

export function addUp(all: readonly Session[]): Map<string, Usage> {
  const usage = new Map<string, Usage>();
  for (const session of all) {
    if (session.agentId) usage.set(session.agentId, add(usage.get(session.agentId) ?? NOTHING, session));
  }
  return usage;
}

export function usageOfUser(name: string): Usage {
  return sessions.all.value.filter((session) => session.user === name).reduce(add, NOTHING);
}

function add(sum: Usage, { state, sleep, resources }: Session): Usage {
  if (ENDED.includes(state)) return sum;
  if (sleep === 'stopped') return { ...sum, stopped: sum.stopped + 1 };
  return {
    ...sum,
    sessions: sum.sessions + 1,
    cpu: sum.cpu + (sleep ? 0 : quantity(resources.cpuRequest ?? resources.cpu)),
    memory: sum.memory + quantity(resources.memory),
    gpu: sum.gpu + (resources.gpu ?? 0),
  };
}

export function usageOf(agent: Agent): Usage {
  return byAgent.value.get(agent.agentId) ?? NOTHING;
}

/** Returns the share of the scarcest resource, from 0 to 1. */
export function loadOf(agent: Agent): number {
  const { sessions, cpu, memory } = usageOf(agent);
  const share = (used: number, total: number) => (total > 0 ? used / total : 0);
  return Math.max(
    share(sessions, agent.capacity.maxSessions ?? 0),
    share(cpu, quantity(agent.capacity.cpu)),
    share(memory, quantity(agent.capacity.memory)),
  );
}
