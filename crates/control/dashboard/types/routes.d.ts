// Derives the fields and the response of each call from `api.d.ts`, which `check.js` generates.

import type { paths } from './api.js';

type Json<Body> = { content: { 'application/json': Body } };
type Returns<Body> = { responses: { 200: Json<Body> } };
type Takes<Body> = { requestBody: Json<Body> };

/** These routes handle cookies, so they are not calls of the schema. Keep them equal to `src/v1/login.rs`. */
interface SessionPaths {
  '/session': { get: Returns<Login>; post: Returns<Login>; delete: { responses: { 204: unknown } } };
  '/session/password': {
    post: Takes<{ name: string; password: string; code?: string; invitation?: string }> & Returns<Login>;
  };
  '/session/oidc': { post: Takes<{ fresh: boolean; path?: string }> & Returns<{ url: string }> };
  '/session/oidc/code': { post: Takes<{ code: string; state: string }> & Returns<Login> };
}

type Paths = SessionPaths & { [P in keyof paths as P extends `/api/v1${infer R}` ? R : never]: paths[P] };

/** `T[Key]`, or `unknown` if that is absent. The generator declares an absent key as `never`. */
type At<T, Key> = Key extends keyof T ? ([T[Key]] extends [never] ? unknown : T[Key]) : unknown;
type Operation<M extends Method, R> = At<At<Paths, R>, Lowercase<M>>;
type UrlFields<M extends Method, R, Place> = At<At<Operation<M, R>, 'parameters'>, Place>;
type JsonOf<T> = At<At<T, 'content'>, 'application/json'>;

declare global {
  type Method = 'GET' | 'POST' | 'PUT' | 'PATCH' | 'DELETE';

  /** The routes that exist for a method. */
  type Route<M extends Method> = { [R in keyof Paths]: unknown extends Operation<M, R> ? never : R }[keyof Paths];

  /** The routes for which a method has a dry run. */
  type DryRunRoute<M extends Method> = {
    [R in keyof Paths]: 'dry_run' extends keyof UrlFields<M, R, 'query'> ? R : never;
  }[keyof Paths];

  /** The fields of a request, from its path, its query and its body. */
  type Fields<M extends Method, R> = UrlFields<M, R, 'path'> &
    Omit<UrlFields<M, R, 'query'>, 'dry_run'> &
    JsonOf<At<Operation<M, R>, 'requestBody'>>;

  /** The argument with the fields `F`. It may be left out if no field is required. */
  type FieldsArgument<F> = [keyof F] extends [never]
    ? [fields?: never]
    : Partial<F> extends F
      ? [fields?: F]
      : [fields: F];

  type Reply<M extends Method, R> = JsonOf<At<At<Operation<M, R>, 'responses'>, 200>>;

  /** The merged responses of several `GET` routes. */
  type Replies<Routes> = Routes extends [infer R, ...infer Rest] ? Reply<'GET', R> & Replies<Rest> : unknown;

  /** The response of `/session`. */
  interface Login {
    name: string | null;
    role: string | null;
    base_role?: 'admin' | 'operator' | 'viewer';
    project?: string;
    may_change: boolean;
    method?: 'token' | 'password' | 'oidc';
    oidc?: boolean;
  }
}
