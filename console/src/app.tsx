// The frame of all pages: navigation, connection status, and the page of the current address.
import type { ComponentType } from 'preact';
import { useEffect, useRef } from 'preact/hooks';
import { nodes } from './api/nodes';
import { askToLeave } from './leave';
import { Account } from './pages/account';
import { AgentPage } from './pages/agent';
import { Agents } from './pages/agents';
import { Catalogue } from './pages/catalogue';
import { CommandPage } from './pages/command';
import { Commands } from './pages/commands';
import { Events } from './pages/events';
import { Homes } from './pages/homes';
import { LeasePage, Leases } from './pages/leases';
import { Login } from './pages/login';
import { Open } from './pages/open';
import { Overview } from './pages/overview';
import { Providers } from './pages/providers';
import { RolloutPage } from './pages/rollout';
import { Rollouts } from './pages/rollouts';
import { Secrets } from './pages/secrets';
import { SessionPage } from './pages/session';
import { Sessions } from './pages/sessions';
import { TemplatePage, Templates } from './pages/templates';
import { Users } from './pages/users';
import { BASE } from './root';
import { place, to } from './router';
import { cluster, lostNode } from './state/cluster';
import { outdated } from './state/contact';
import { isAdmin, isOperator, logOut, user } from './state/login';
import { useQuery } from './state/query';
import { Questions } from './ui/dialog';
import { Heading } from './ui/show';

interface PageInfo {
  name: string;
  title: string;
  page: ComponentType;
  /** Page of one record, whose name is the next part of the address. */
  record?: ComponentType<{ name: string }>;
  visible: () => boolean;
  /** The menu of a user has it only if she may read such records. Most users never send a command or hold a lease. */
  needs?: 'agents' | 'leases';
}

const MENU_PACE = { minPauseMs: 5_000 };

const everyone = () => true;
const operators = () => isOperator.value;

/** Users see only pages that the API serves them. */
const PAGES: readonly PageInfo[] = [
  { name: 'overview', title: 'Overview', page: Overview, visible: operators },
  { name: 'new', title: 'Catalogue', page: Catalogue, visible: everyone },
  { name: 'sessions', title: 'Sessions', page: Sessions, record: SessionPage, visible: everyone },
  { name: 'homes', title: 'Homes', page: Homes, visible: everyone },
  { name: 'secrets', title: 'Secrets', page: Secrets, visible: everyone },
  { name: 'templates', title: 'Templates', page: Templates, record: TemplatePage, visible: operators },
  { name: 'agents', title: 'Agents', page: Agents, record: AgentPage, visible: operators },
  { name: 'commands', title: 'Commands', page: Commands, record: CommandPage, visible: everyone, needs: 'agents' },
  { name: 'rollouts', title: 'Rollouts', page: Rollouts, record: RolloutPage, visible: everyone, needs: 'agents' },
  { name: 'leases', title: 'Leases', page: Leases, record: LeasePage, visible: everyone, needs: 'leases' },
  { name: 'events', title: 'Events', page: Events, visible: operators },
  { name: 'users', title: 'Users', page: Users, visible: () => isAdmin.value },
  { name: 'providers', title: 'Providers', page: Providers, visible: () => isAdmin.value },
  { name: 'account', title: 'Account', page: Account, visible: everyone },
];

export function App() {
  return (
    <>
      {user.value ? <Frame /> : <Login />}
      <Questions />
    </>
  );
}

function Frame() {
  const visible = PAGES.filter((page) => page.visible());
  const current = place.value.path[0] ?? visible[0]!.name;
  const has = { agents: useHas('agents'), leases: useHas('leases') };
  const listed = visible.filter(({ name, needs }) => !needs || has[needs] || name === current);
  return (
    <div class="frame">
      <a class="skip" href="#main">
        Skip to content
      </a>
      <header class="side">
        <a class="brand" href={to([])}>
          <img src={`${BASE}icon.svg`} alt="" width="22" height="22" />
          Regent
        </a>
        <nav aria-label="Pages">
          {listed.map((page) => (
            <a href={to([page.name])} aria-current={page.name === current ? 'page' : undefined}>
              {page.title}
            </a>
          ))}
        </nav>
        <Connection />
        <p class="who">
          <span title={user.value?.username}>{user.value?.displayName ?? user.value?.username}</span>
          <button type="button" class="quiet" onClick={() => askToLeave(to(['login']), logOut)}>
            Log out
          </button>
        </p>
      </header>
      <Main current={current} pages={visible} />
    </div>
  );
}

function useHas(list: string): boolean {
  const { data } = useQuery<{ total: number }>(isOperator.value ? null : `/${list}?limit=1`, MENU_PACE);
  return isOperator.value || Boolean(data?.total);
}

function Main({ current, pages }: { current: string; pages: readonly PageInfo[] }) {
  const main = useRef<HTMLElement>(null);
  const address = place.value.path.join('/');
  const previous = useRef(address);
  // Screen readers announce the new page. Tabs within a page keep the focus.
  useEffect(() => {
    if (previous.current !== address && !main.current?.contains(document.activeElement)) {
      main.current?.querySelector<HTMLElement>('h1')?.focus({ preventScroll: true });
    }
    previous.current = address;
  }, [address]);
  return (
    <main id="main" ref={main} tabIndex={-1}>
      {outdated.value && (
        <p class="attention warning outdated" role="alert">
          {outdated.value}, so this page may be outdated, and changes fail. Trying again.
        </p>
      )}
      <Page current={current} pages={pages} />
    </main>
  );
}

function Page({ current, pages }: { current: string; pages: readonly PageInfo[] }) {
  const found = pages.find((page) => page.name === current);
  const [, name] = place.value.path;
  if (current === 'open') return <Open />;
  if (!found) {
    return (
      <>
        <Heading title="Page not found" />
        <p>
          This page does not exist, or your role does not allow it. <a href={to([])}>Go to the first page</a>
        </p>
      </>
    );
  }
  if (name && found.record) return <found.record key={name} name={name} />;
  return <found.page />;
}

/** Shows the node that answers, and whether another one has failed. */
function Connection() {
  if (outdated.value) {
    return (
      <p class="connection lost" role="status">
        {outdated.value}
      </p>
    );
  }
  const node = cluster.value?.members.find((member) => member.http === nodes.current.value);
  const connected = node ? `Connected to node ${node.id}` : 'Connected';
  return (
    <p class={lostNode.value ? 'connection lost' : 'connection'} role="status">
      {lostNode.value && <span>{lostNode.value}. </span>}
      {cluster.value ? connected : 'Connecting'}
      {lostNode.value && (
        <button type="button" class="quiet" aria-label="Close message" onClick={() => (lostNode.value = '')}>
          ×
        </button>
      )}
    </p>
  );
}
