// Types of the REST API, generated from its OpenAPI document by `console/check.sh`.
import type { components } from '#schema';

type Schemas = components['schemas'];

export type Agent = Schemas['Agent'];
export type ApiToken = Schemas['ApiToken'];
export type Cluster = Schemas['Cluster'];
export type Command = Schemas['Command'];
export type CreateSession = Schemas['CreateSession'];
export type Event = Schemas['Event'];
export type Home = Schemas['Home'];
export type Snapshot = Schemas['Snapshot'];
export type SavedFolder = Schemas['SavedFolder'];
export type Lease = Schemas['Lease'];
export type Member = Schemas['Member'];
export type MetricSample = Schemas['MetricSample'];
export type Problem = Schemas['Problem'];
export type Secret = Schemas['Secret'];
export type Provider = Schemas['IdentityProvider'];
export type ProviderTest = Schemas['ProviderTest'];
export type Quota = Schemas['Quota'];
export type Rollout = Schemas['Rollout'];
export type RolloutAgent = Schemas['RolloutAgent'];
export type Role = Schemas['Role'];
export type Session = Schemas['Session'];
export type SessionState = Schemas['SessionState'];
export type SessionUsage = Schemas['SessionUsage'];
export type Template = Schemas['Template'];
export type TimelineEntry = Schemas['TimelineEntry'];
export type User = Schemas['User'];
