// Chooses the node that receives the requests of this page.
import { signal } from '@preact/signals';
import { ROOT } from '../root';

export class Nodes {
  /** URL of the node that receives requests. */
  readonly current;
  private members: readonly string[] = [];

  /** `home` is the URL of the node that has served the page. */
  constructor(private readonly home: string) {
    this.current = signal(home);
  }

  /**
   * Stores the URLs of all members. Ignores them if the page came through a proxy: the proxy chooses a working node, and
   * members refuse pages of other origins.
   */
  learn(members: readonly string[]): void {
    if (members.includes(this.home)) this.members = members;
  }

  /** Changes to the next member after a request to `url` failed, unless another request has already done so. */
  failed(url: string): void {
    if (url !== this.current.value || this.members.length === 0) return;
    const next = (this.members.indexOf(url) + 1) % this.members.length;
    this.current.value = this.members[next] ?? this.home;
  }
}

export const nodes = new Nodes(ROOT);
