// The frame of all pages: navigation, connection status, and the page of the current address.
import type { ComponentType } from 'preact';
import { useEffect, useRef } from 'preact/hooks';
import { nodes } from './api/nodes';
import { Account } from './pages/account';
import { AgentPage } from './pages/agent';
import { Agents } from './pages/agents';
import { Catalogue } from './pages/catalogue';
import { Commands } from './pages/commands';
import { Events } from './pages/events';
import { Homes } from './pages/homes';
import { Leases } from './pages/leases';
import { Login } from './pages/login';
import { Open } from './pages/open';
import { Overview } from './pages/overview';
import { Providers } from './pages/providers';
import { Secrets } from './pages/secrets';
import { SessionPage } from './pages/session';
import { Sessions } from './pages/sessions';
import { TemplatePage, Templates } from './pages/templates';
import { Users } from './pages/users';
import { place, to } from './router';
import { cluster, lostNode, unreachable } from './state/cluster';
import { isAdmin, isOperator, logOut, user } from './state/login';
import { Questions } from './ui/dialog';
import { Heading } from './ui/show';

interface PageInfo {
  name: string;
  title: string;
  page: ComponentType;
  /** Page of one record, whose name is the next part of the address. */
  record?: ComponentType<{ name: string }>;
  visible: () => boolean;
}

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
  { name: 'commands', title: 'Commands', page: Commands, visible: operators },
  { name: 'leases', title: 'Leases', page: Leases, visible: operators },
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
  return (
    <div class="frame">
      <a class="skip" href="#main">
        Skip to content
      </a>
      <header class="side">
        <a class="brand" href={to([])}>
          <img src="/console/icon.svg" alt="" width="22" height="22" />
          Regent
        </a>
        <nav aria-label="Pages">
          {visible.map((page) => (
            <a href={to([page.name])} aria-current={page.name === current ? 'page' : undefined}>
              {page.title}
            </a>
          ))}
        </nav>
        <Connection />
        <p class="who">
          <span title={user.value?.username}>{user.value?.displayName ?? user.value?.username}</span>
          <button type="button" class="quiet" onClick={logOut}>
            Log out
          </button>
        </p>
      </header>
      <Main current={current} pages={visible} />
    </div>
  );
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
  const isLost = lostNode.value !== '' || unreachable.value;
  const node = cluster.value?.members.find((member) => member.http === nodes.current.value);
  const connected = node ? `Connected to node ${node.id}` : 'Connected';
  return (
    <p class={isLost ? 'connection lost' : 'connection'} role="status">
      {lostNode.value && <span>{lostNode.value}. </span>}
      {unreachable.value
        ? 'No node answers, so this page may be outdated. Trying again'
        : cluster.value
          ? connected
          : 'Connecting'}
      {lostNode.value && (
        <button type="button" class="quiet" aria-label="Close message" onClick={() => (lostNode.value = '')}>
          ×
        </button>
      )}
    </p>
  );
}
