-- Creating runs.
--
-- A session keeps the plans of a function's statements. One that was made for a small table would
-- read the whole table for each run of a large batch, so each entry point forbids sequential scans.

-- This pattern does not depend on the setting standard_conforming_strings.
create or replace function handover.check_name(what text, value text, longest integer) returns void language plpgsql immutable as $$
begin
    if value is null or value = '' or octet_length(convert_to(value, 'UTF8')) > longest
        or value ~ E'[\\x01-\\x1f\\x7f-\\x9f]' then
        raise exception 'handover: a % needs 1 to % bytes and no control characters', what, longest
            using errcode = 'invalid_parameter_value';
    end if;
end $$;

-- The size of a JSON value as MessagePack, as handover-postgres converts it.
create or replace function handover.encoded_size(args jsonb) returns bigint language sql immutable as $$
    with parts (part) as (select jsonb_path_query(args, 'strict $.**')),
    texts (size) as (
        select octet_length(part #>> '{}') from parts where jsonb_typeof(part) = 'string'
        union all
        select octet_length(jsonb_object_keys(part)) from parts where jsonb_typeof(part) = 'object'
    ), lists (size) as (
        select case jsonb_typeof(part) when 'array' then jsonb_array_length(part) else (select count(*) from jsonb_object_keys(part)) end
        from parts where jsonb_typeof(part) in ('array', 'object')
    ), numbers (value) as (select part::numeric from parts where jsonb_typeof(part) = 'number')
    select sum(size)::bigint from (
        select size + case when size < 32 then 1 when size < 256 then 2 when size < 65536 then 3 else 5 end from texts
        union all
        select case when size < 16 then 1 when size < 65536 then 3 else 5 end from lists
        union all
        select case when scale(value) > 0 then 9 when value between -32 and 127 then 1 when value between -128 and 255 then 2
            when value between -32768 and 65535 then 3 when value between -2147483648 and 4294967295 then 5 else 9 end
        from numbers
        union all
        select 1 from parts where jsonb_typeof(part) in ('null', 'boolean')
    ) sizes (size)
$$;

-- Whether arguments exceed a size. JSON grows at most threefold when it is encoded.
create or replace function handover.exceeds(args bytea, args_json jsonb, size integer) returns boolean language plpgsql immutable as $$
declare
    written integer := coalesce(octet_length(args), octet_length(args_json::text), 0);
begin
    if args_json is null or written > size or written * 3 <= size then
        return written > size;
    end if;
    return handover.encoded_size(args_json) > size;
end $$;

-- The limit_max of a run that has a key, but no concurrency limit.
create or replace function handover.no_limit() returns integer language sql immutable as $$
    select 2147483647
$$;

-- The stage in which a run waits. A run with a limit waits outside the list of ready runs until a
-- poll finds that its key has a free slot, so one key's backlog is in the way of no other run. The
-- caller adds the key of a blocked run to handover.freed.
create or replace function handover.waiting_stage(not_before timestamptz, limit_key text) returns text language sql as $$
    select case when not_before > clock_timestamp() then 'later' when limit_key is not null then 'blocked' else 'ready' end
$$;

-- Version 7: the time in milliseconds, then random bits.
create or replace function handover.new_run_id() returns uuid language sql as $$
    select overlay(overlay(replace(gen_random_uuid()::text, '-', '')
        placing lpad(to_hex((extract(epoch from clock_timestamp()) * 1000)::bigint), 12, '0') from 1) placing '7' from 13)::uuid
$$;

-- `run`, moved to the millisecond after `earlier` unless it is greater already, or there is no earlier run.
create or replace function handover.run_after(earlier uuid, run uuid) returns uuid language sql immutable as $$
    select case when earlier is null or run > earlier then run else overlay(replace(run::text, '-', '') placing lpad(to_hex(least(
        ('x' || left(replace(earlier::text, '-', ''), 12))::bit(48)::bigint + 1, (1::bigint << 48) - 1)), 12, '0') from 1)::uuid end
$$;

-- Inserts a run, in place of the ended run `replaced` if there is one. Without a keeper the run
-- waits. Returns false if another transaction was faster.
create or replace function handover.insert_run(
    run_ handover.follow_ups, a_keeper text, replaced uuid, is_follow_up boolean
) returns boolean language plpgsql set plan_cache_mode = force_generic_plan set enable_seqscan = off set jit = off as $$
declare
    family text[] := handover.parent_of(run_.name);
    the_stage text := case when a_keeper is null then handover.waiting_stage(run_.not_before, run_.limit_key) else 'started' end;
    parent record;
    old_at tid;
    old_stage text;
    old_owner text;
    ancestors bigint := 0;
begin
    if family is not null then
        ancestors := cardinality(regexp_split_to_array(substr(run_.name, 2), '[~+][0-9a-f]{8}/')) - 1;
        -- The lock orders this child before or after a cancellation of its parent.
        select run, stage, priority, cancelling, previous_run, previous_stage into parent
        from handover.tasks where name = family[1] for key share;
        if handover.tag(parent.run) is distinct from family[3] then
            select run, stage, priority, cancelling, previous_run, previous_stage into parent
            from handover.tasks where name = handover.parent_row(family) for key share;
        end if;
        if handover.tag(parent.run) = family[3] then
            run_.priority := parent.priority;
        end if;
        if family[2] = '~' and (case when handover.tag(parent.run) = family[3]
            then parent.stage = 'cancelled' or parent.cancelling is not null
            else handover.tag(parent.previous_run) = family[3] and parent.previous_stage = 'cancelled' end) then
            the_stage := 'cancelled';
        end if;
    end if;
    if replaced is not null then
        old_at := (handover.find_task(run_.name)).at;
        delete from handover.tasks where ctid = old_at and run = replaced and delete_after is not null
        returning stage, owner into old_stage, old_owner;
        if found and handover.is_serializable() then
            -- A poll deletes the signals of a run that is gone.
            insert into handover.signalled (name, run) values (run_.name, replaced);
        elsif found then
            -- The poll that reports the other signals deletes them.
            delete from handover.signals where name = run_.name and run = replaced and (is_consumed or is_reported);
        end if;
    end if;
    insert into handover.tasks (
        name, run, kind, args, args_json, is_large, nodes, keeper, stage, priority, not_before, limit_key, limit_max,
        previous_run, previous_stage, previous_owner, delete_after, ended_ms, number
    ) overriding system value values (
        run_.name, run_.run, run_.kind, run_.args, run_.args_json, handover.exceeds(run_.args, run_.args_json, 4096),
        coalesce(run_.nodes, ''), case when the_stage = 'started' then a_keeper end, the_stage, coalesce(run_.priority, 0),
        run_.not_before, run_.limit_key, run_.limit_max, replaced, old_stage, case when is_follow_up then old_owner end,
        case when the_stage = 'cancelled' then clock_timestamp() + interval '1 hour' end,
        case when the_stage = 'cancelled' then handover.unix_ms(clock_timestamp()) end,
        nextval('handover.tasks_number_seq') - (ancestors << 48)
    ) on conflict (name) do nothing;
    if not found then
        return false;
    end if;
    if the_stage = 'blocked' then
        insert into handover.freed (limit_key) values (run_.limit_key);
    end if;
    return true;
end $$;

-- Creates a run or a follow-up, or joins the name's run.
create or replace function handover.create_run(
    run_ handover.follow_ups, a_keeper text, again boolean, follows boolean, out the_run uuid, out the_kind text
) language plpgsql set plan_cache_mode = force_generic_plan set enable_seqscan = off set jit = off as $$
declare
    t handover.found_task;
    promised uuid;
    replaces boolean;
    awaits_undo boolean;
    is_shared boolean := false;
begin
    again := again or follows;
    -- Repeats only if another transaction changes the row meanwhile.
    loop
        t := handover.find_task(run_.name);
        the_run := t.run;
        the_kind := t.kind;
        replaces := t.has_ended and case when a_keeper is null then again and t.run <> run_.run else t.run < run_.run end;
        -- A failed run with undos is undone first: see handover.promote.
        awaits_undo := replaces and t.has_undo and a_keeper is null;
        replaces := replaces and not t.has_undo;
        -- Deleting a row would wait for its fenced transaction, or deadlock with another caller that
        -- shares its lock. So the new run becomes a follow-up.
        if t.run is null or (replaces and not ((t.has_open_fence or is_shared) and a_keeper is null)) then
            promised := null;
            if t.run is not null and a_keeper is null then
                -- The task is locked before its follow-up, as in a cancel, and a retry may have come first.
                perform from handover.tasks where ctid = t.at and run = t.run and delete_after is not null and undo is null for update;
                continue when not found;
                -- Callers already wait for the id of a follow-up that no poll has promoted yet.
                promised := handover.remove_follow_up(run_.name);
                run_.run := coalesce(handover.run_after(t.run, promised), run_.run);
            end if;
            the_run := run_.run;
            the_kind := run_.kind;
            exit when handover.insert_run(run_, a_keeper, t.run, promised is not null);
        elsif not replaces and not awaits_undo
            and (t.has_ended or t.run = run_.run or t.kind <> run_.kind or not (follows or (again and t.is_cancelling))) then
            exit;
        elsif not t.has_ended and t.stage <> 'started' and t.owner is null then
            -- The joined run must not start before the caller's changes are committed.
            if handover.is_serializable() then
                -- Postgres would record three rows that are only locked as a read of their whole page.
                update handover.tasks set has_open_fence = false where ctid = t.at;
            else
                perform from handover.tasks
                where name = run_.name and run = t.run and delete_after is null and stage <> 'started' and owner is null for share;
                -- The row is also locked if it has changed meanwhile, and is not found.
                is_shared := true;
            end if;
            continue when not found;
            -- The chore's trigger wakes the nodes, whose polls have skipped the locked row.
            insert into handover.chores (what, name) values ('follow_up', run_.name);
            exit;
        else
            run_.run := handover.run_after(t.run, run_.run);
            insert into handover.follow_ups as f select (run_).* on conflict (name) do update
            set run = handover.run_after(t.run, f.run), kind = excluded.kind, args = excluded.args, args_json = excluded.args_json,
                nodes = excluded.nodes, priority = excluded.priority, not_before = excluded.not_before,
                limit_key = excluded.limit_key, limit_max = excluded.limit_max
            returning run, kind into the_run, the_kind;
            -- The run may end before this transaction commits.
            insert into handover.chores (what, name) values ('follow_up', run_.name);
            exit;
        end if;
    end loop;
end $$;

-- Inserts a run that has a new name, small arguments, and neither a parent, a start time nor a key.
-- Returns false for any other run, and in a serializable transaction. PL/pgSQL prepares each
-- expression again in each transaction, so the branches of the general path cost the user's
-- transaction time even if none is taken.
create or replace function handover.insert_plain_run(a_name text, a_run uuid, a_kind text, a_args bytea, a_json jsonb, a_priority integer, a_trace text)
returns boolean language plpgsql as $$
begin
    insert into handover.tasks (name, run, kind, args, args_json, nodes, stage, priority)
    select a_name, a_run, a_kind, a_args, a_json, coalesce(handover.traced_nodes(a_trace), ''), 'ready', coalesce(a_priority, 0)
    where coalesce(octet_length(a_args), octet_length(a_json::text) * 3) <= 4096 and not handover.is_child(a_name)
        and case when current_setting('transaction_isolation') <> 'serializable'
            then not exists (select from handover.tasks where name = a_name) end
    on conflict (name) do nothing;
    return found;
end $$;

-- Creates a run for a user's transaction.
create or replace function handover.enqueue_2(
    a_name text, a_run uuid, a_kind text, a_args bytea, a_json jsonb, a_priority integer, a_not_before timestamptz,
    a_key text, a_max integer, again boolean, follows boolean, a_trace text, out the_run uuid, out the_kind text
) language plpgsql as $$
declare
    trace text := handover.trace(a_trace);
    made record;
begin
    if handover.exceeds(a_args, a_json, 1048576) then
        raise exception 'handover: args take 1048576 bytes at most, as text and encoded: put the data into a table, and pass its key'
            using errcode = 'invalid_parameter_value';
    end if;
    made := handover.create_run(
        (a_name, a_run, a_kind, a_args, a_json, handover.traced_nodes(trace), a_priority, a_not_before, a_key, a_max),
        null, again, follows);
    the_run := made.the_run;
    the_kind := made.the_kind;
end $$;

-- Creates the runs of a `Call` from Rust. Returns the first name that has a run of another kind,
-- and on a second line that kind, or null.
create or replace function handover.enqueue_many_2(request jsonb) returns text
language plpgsql set plan_cache_mode = force_generic_plan set enable_seqscan = off set jit = off as $$
declare
    how jsonb;
    task jsonb := request->'tasks'->0;
    made record;
    conflict text;
begin
    if request->'tasks'->1 is null and request @> '{"not_before_ms": null, "limit_key": null, "follow_up": false}'
        and handover.insert_plain_run(task->>0, (task->>1)::uuid, request->>'kind', decode(task->>2, 'base64'), null,
            (request->>'priority')::integer, handover.trace(request->>'trace')) then
        return null;
    end if;
    how := request - 'tasks';
    for task in select jsonb_array_elements(request->'tasks') loop
        made := handover.enqueue_2(task->>0, (task->>1)::uuid, how->>'kind', decode(task->>2, 'base64'), null,
            (how->>'priority')::integer, to_timestamp((how->>'not_before_ms')::float8 / 1000), how->>'limit_key',
            (how->>'limit_max')::integer, (how->>'again')::boolean, (how->>'follow_up')::boolean, how->>'trace');
        if made.the_kind <> how->>'kind' then
            conflict := coalesce(conflict, (task->>0) || chr(10) || made.the_kind);
        end if;
    end loop;
    return conflict;
end $$;

-- Checks the arguments of handover.start and handover.follow_up, and creates the run.
create or replace function handover.start_checked(
    name text, kind text, args jsonb, priority integer, not_before timestamptz, limit_key text, limit_max integer,
    again boolean, follows boolean
) returns uuid language plpgsql set plan_cache_mode = force_generic_plan set enable_seqscan = off set jit = off as $$
declare
    id uuid := handover.new_run_id();
    made record;
begin
    perform handover.check_name('name', name, 255), handover.check_name('kind', kind, 64);
    if limit_key is not null or limit_max is not null then
        limit_key := coalesce(limit_key, 'kind:' || kind);
        perform handover.check_name('limit_key', limit_key, 255);
        limit_max := coalesce(limit_max, handover.no_limit());
        if limit_max < 1 then
            raise exception 'handover: limit_max must be 1 or more' using errcode = 'invalid_parameter_value';
        end if;
    end if;
    if not isfinite(not_before) then
        raise exception 'handover: not_before must be a finite time' using errcode = 'invalid_parameter_value';
    end if;
    if not_before is null and limit_key is null and not follows
        and handover.insert_plain_run(name, id, kind, null, coalesce(args, 'null'), priority, handover.trace(null)) then
        return id;
    end if;
    made := handover.enqueue_2(name, id, kind, null, coalesce(args, 'null'), priority, not_before, limit_key, limit_max, again, follows, null);
    if made.the_kind <> kind then
        raise exception 'handover: the name % has a run of kind %: choose another name', name, made.the_kind
            using errcode = 'unique_violation';
    end if;
    return made.the_run;
end $$;

create or replace function handover.requested_run(r handover.request, args bytea, nodes bytea) returns handover.follow_ups
language sql immutable as $$
    select row(r.name, r.run, r.more->>'kind', args, null, nodes, (r.more->>'priority')::integer,
        to_timestamp((r.more->>'not_before_ms')::float8 / 1000), r.more->>'limit_key', (r.more->>'limit_max')::integer)::handover.follow_ups
$$;

-- Serves 'enqueue' and 'start', and creates the missing rows of claims.
create or replace function handover.create_runs(me text, requests handover.request[], data bytea[], nodes_ bytea[])
returns handover.reply[] language plpgsql set lock_timeout = '1ms' as $$
declare
    r handover.request;
    replies handover.reply[];
    inserted text[];
begin
    -- One subtransaction for the batch. Only if a user's open transaction is creating one of the
    -- names does each request get its own.
    begin
        with rows_ as (
            insert into handover.tasks (name, run, kind, args, is_large, nodes, keeper, stage, priority, not_before, limit_key, limit_max)
            select n.name, n.run, n.kind, n.args, coalesce(octet_length(n.args) > 4096, false), coalesce(n.nodes, ''),
                case when q.op <> 'enqueue' then me end,
                case when q.op <> 'enqueue' then 'started' else handover.waiting_stage(n.not_before, n.limit_key) end,
                coalesce(n.priority, 0), n.not_before, n.limit_key, n.limit_max
            from unnest(requests) q, handover.requested_run(q, data[q.at], nodes_[q.at]) n
            where not handover.is_child(q.name)
            on conflict (name) do nothing
            returning name, stage, limit_key
        ), freed as (
            insert into handover.freed (limit_key) select distinct limit_key from rows_ where stage = 'blocked'
        )
        select array_agg(name) into inserted from rows_;
        foreach r in array requests loop
            if r.name = any (inserted) then
                replies := replies || (r.at, 'run', null, r.more->>'kind', r.run, null, null, null)::handover.reply;
            else
                replies := replies || handover.create_one(me, r, data[r.at], nodes_[r.at]);
            end if;
        end loop;
        return replies;
    exception when lock_not_available then
        replies := null;
    end;
    foreach r in array requests loop
        begin
            replies := replies || handover.create_one(me, r, data[r.at], nodes_[r.at]);
        exception when lock_not_available then
            replies := replies || (r.at, 'busy', null, null, null, null, null, null)::handover.reply;
        end;
    end loop;
    return replies;
end $$;

create or replace function handover.create_one(me text, r handover.request, args bytea, nodes bytea) returns handover.reply language plpgsql as $$
declare
    made record := handover.create_run(handover.requested_run(r, args, nodes), case when r.op <> 'enqueue' then me end,
        coalesce((r.more->>'again')::boolean, false), coalesce((r.more->>'follow_up')::boolean, false));
begin
    return (r.at, 'run', null, made.the_kind, made.the_run, null, null, null)::handover.reply;
end $$;
