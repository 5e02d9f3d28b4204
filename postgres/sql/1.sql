-- Version 1 of the schema. A later version only adds, and keeps the functions that end in _1 working: builds of both run
-- at the same time. `handover::store` says what each request means.

create schema if not exists handover;

create table handover.meta (
    only_row boolean primary key default true check (only_row),
    version integer not null,
    -- Builds that know only an older version than this one must not use the schema.
    oldest integer not null,
    -- Added to the server's timeline, which a restore from a dump sets back.
    generation_offset bigint not null default 0,
    -- Counted up by each poll that hands work out: the row's lock keeps limits exact.
    takes bigint not null default 0
);
insert into handover.meta (version, oldest) values (1, 1);

create sequence handover.epochs maxvalue 1099511627775;

create table handover.tasks (
    name text collate "C" primary key,
    run uuid not null,
    kind text collate "C" not null,
    -- MessagePack from Rust, JSON from SQL.
    args bytea,
    args_json jsonb,
    nodes bytea not null default '',
    -- Three stages wait: 'later' for not_before, 'blocked' for its limit, 'ready' for a node.
    stage text not null
        check (stage in ('later', 'blocked', 'ready', 'started', 'finished', 'failed', 'cancelled')),
    number bigint generated always as identity,
    priority integer not null default 0,
    not_before timestamptz,
    limit_key text collate "C",
    limit_max integer,
    -- The session that sees to it that the cluster runs the task.
    keeper text collate "C",
    -- The last claim: its session, its epoch by gossip, its epoch here, and whether it stands.
    owner text collate "C",
    lease bigint,
    epoch bigint,
    held boolean not null default false,
    paused boolean not null default false,
    deaths integer not null default 0,
    seq bigint not null default 0,
    state bytea,
    output bytea,
    error text,
    delete_after timestamptz
) with (fillfactor = 70, autovacuum_vacuum_scale_factor = 0.01);
alter table handover.tasks alter state set storage external;

-- A checkpoint changes no indexed column.
create index tasks_later on handover.tasks (not_before) where stage = 'later';
create index tasks_blocked on handover.tasks (limit_key, kind, limit_max, priority desc, number) where stage = 'blocked';
create index tasks_ready on handover.tasks (kind, priority desc, number) where stage = 'ready';
create index tasks_kept on handover.tasks (keeper, kind) where stage = 'started';
create index tasks_limited on handover.tasks (limit_key) where stage = 'started' and limit_key is not null;
create index tasks_ended on handover.tasks (delete_after) where delete_after is not null;

create table handover.sessions (session text collate "C" primary key, beat bigint not null) with (fillfactor = 50);

-- One row for each task with a limit that has ended: the next poll lets the first blocked tasks of that key try.
create table handover.freed (id bigint generated always as identity primary key, limit_key text collate "C" not null);

-- A promoted standby has a new timeline, and may lack the last epochs.
create function handover.generation() returns bigint language plpgsql stable as $$
begin
    return ('x' || substr(pg_walfile_name(pg_current_wal_lsn()), 1, 8))::bit(32)::bigint
        + (select generation_offset from handover.meta);
end $$;

-- To be called once after a restore from a dump, before nodes connect. The same dump may be restored again, and only the
-- clock tells the two apart.
create function handover.restored() returns void language sql as $$
    select setval('handover.epochs',
        greatest(nextval('handover.epochs'), (extract(epoch from clock_timestamp() - '2026-01-01Z') * 250)::bigint));
    update handover.meta set generation_offset = generation_offset + 1000
$$;

create function handover.check_name(what text, value text, longest integer) returns void language plpgsql immutable as $$
begin
    if value is null or value = '' or octet_length(convert_to(value, 'UTF8')) > longest
        or value ~ '[\x01-\x1f\x7f-\x9f]' then
        raise exception 'handover: a % needs 1 to % bytes and no control characters', what, longest
            using errcode = 'invalid_parameter_value';
    end if;
end $$;

-- Makes the record of a run unless the name has one. Without a keeper the run waits.
create function handover.make_1(
    a_name text, a_run uuid, a_kind text, a_args bytea, a_json jsonb, a_nodes bytea, a_keeper text,
    a_priority integer, a_not_before timestamptz, a_key text, a_max integer, a_again boolean,
    out the_run uuid, out the_kind text
) language plpgsql as $$
declare
    has_ended boolean;
begin
    -- Repeats only if another transaction makes or deletes the record meanwhile.
    loop
        select run, kind, delete_after is not null into the_run, the_kind, has_ended
        from handover.tasks where name = a_name;
        if found then
            if not (has_ended and case when a_keeper is null then a_again and the_run <> a_run else the_run < a_run end) then
                return;
            end if;
            delete from handover.tasks where name = a_name and run = the_run and delete_after is not null;
        end if;
        insert into handover.tasks (name, run, kind, args, args_json, nodes, keeper, stage, priority, not_before, limit_key, limit_max)
        values (
            a_name, a_run, a_kind, a_args, a_json, coalesce(a_nodes, ''), a_keeper,
            case when a_keeper is not null then 'started' when a_not_before > clock_timestamp() then 'later' else 'ready' end,
            coalesce(a_priority, 0), a_not_before, a_key, a_max
        )
        on conflict (name) do nothing;
        if found then
            if a_keeper is null then
                perform pg_notify('handover', '');
            end if;
            the_run := a_run;
            the_kind := a_kind;
            return;
        end if;
    end loop;
end $$;

-- For users: starts a task when the caller's transaction commits, or joins the run that the name has. Returns the run's id.
create function handover.start(
    name text, kind text, args jsonb default 'null', priority integer default 0, not_before timestamptz default null,
    limit_key text default null, limit_max integer default null, again boolean default false
) returns uuid language plpgsql as $$
declare
    -- Version 7: the time in milliseconds, then random bits.
    id uuid := overlay(overlay(replace(gen_random_uuid()::text, '-', '')
        placing lpad(to_hex((extract(epoch from clock_timestamp()) * 1000)::bigint), 12, '0') from 1) placing '7' from 13);
    made record;
begin
    perform handover.check_name('name', name, 255), handover.check_name('kind', kind, 64);
    if limit_key is not null or limit_max is not null then
        limit_key := coalesce(limit_key, 'kind:' || kind);
        perform handover.check_name('limit_key', limit_key, 255);
        if coalesce(limit_max, 0) < 1 then
            raise exception 'handover: limit_max must be 1 or more' using errcode = 'invalid_parameter_value';
        end if;
    end if;
    if not isfinite(not_before) then
        raise exception 'handover: not_before must be a finite time' using errcode = 'invalid_parameter_value';
    end if;
    if octet_length(args::text) > 4096 then
        raise exception 'handover: args take 4096 bytes at most: put the data into a table, and pass its key'
            using errcode = 'invalid_parameter_value';
    end if;
    made := handover.make_1(name, id, kind, null, coalesce(args, 'null'), null, null, priority, not_before, limit_key, limit_max,
        coalesce(again, false));
    if made.the_kind <> kind then
        raise exception 'handover: the name % has a run of kind %: choose another name', name, made.the_kind
            using errcode = 'unique_violation';
    end if;
    return made.the_run;
end $$;

-- Ends a record that the caller has locked.
create function handover.end_1(a_name text, a_stage text, a_output bytea, a_error text, a_retention interval)
returns void language plpgsql as $$
declare
    key text;
begin
    update handover.tasks
    set stage = a_stage, output = a_output, error = a_error, keeper = null, held = false,
        state = case when a_stage = 'failed' then state end, delete_after = clock_timestamp() + a_retention
    where name = a_name
    returning limit_key into key;
    if key is not null then
        insert into handover.freed (limit_key) values (key);
        perform pg_notify('handover', '');
    end if;
end $$;

-- For users: cancels a task. One that runs stops at its next write. Returns false if it is unknown or has ended.
create function handover.cancel(name text) returns boolean language plpgsql as $$
begin
    perform from handover.tasks t where t.name = cancel.name and t.delete_after is null for update;
    if not found then
        return false;
    end if;
    perform handover.end_1(name, 'cancelled', null, null, interval '7 days');
    return true;
end $$;

-- For users: fails the caller's transaction unless the token is the task's newest, and keeps claims out until it ends.
create function handover.fence(name text, epoch bigint, session text) returns void language plpgsql as $$
begin
    -- A process that freezes inside this transaction must not keep the task from all other nodes.
    if current_setting('idle_in_transaction_session_timeout') = '0' then
        perform set_config('idle_in_transaction_session_timeout', '60s', true);
    end if;
    perform from handover.tasks t
    where t.name = fence.name and t.epoch = fence.epoch and t.owner = session and t.stage = 'started'
        and t.epoch >> 40 = handover.generation()
    for key share;
    if not found then
        raise exception 'handover: this copy of % has lost the task, or the database has failed over', name
            using errcode = 'HO001';
    end if;
end $$;

-- One write of a node. It waits for no lock but that of a record that another transaction is making.
create function handover.write_one_1(
    me text, generation bigint, op text, a_name text, a_run uuid, a_lease bigint, a_epoch bigint, a_seq bigint,
    a_state bytea, a_data bytea, a_nodes bytea, more jsonb,
    out answer text, out the_epoch bigint, out the_text text, out the_run uuid, out the_seq bigint, out the_state bytea,
    out the_output bytea
) language plpgsql as $$
declare
    t handover.tasks;
    -- The store cannot have forgotten a later claim than the last one that it knows.
    is_sure boolean;
    is_repeated boolean;
begin
    -- Only the stronger lock waits for fenced transactions, and keeps them out.
    if op in ('keep', 'release') then
        select * into t from handover.tasks where name = a_name for no key update skip locked;
    elsif op not in ('enqueue', 'start') then
        select * into t from handover.tasks where name = a_name for update skip locked;
    end if;
    if op in ('enqueue', 'start') or (op = 'claim' and t.run is distinct from a_run) then
        begin
            -- A user's open transaction may be making this name, and hundreds of others in this batch.
            perform set_config('lock_timeout', '1ms', true);
            select * into the_run, the_text from handover.make_1(
                a_name, a_run, more->>'kind', a_data, null, a_nodes, case when op <> 'enqueue' then me end,
                (more->>'priority')::integer, to_timestamp((more->>'not_before_ms')::float8 / 1000),
                more->>'limit_key', (more->>'limit_max')::integer, (more->>'again')::boolean);
            perform set_config('lock_timeout', '2s', true);
        exception when lock_not_available then
            answer := 'busy';
            return;
        end;
        if op <> 'claim' then
            answer := 'run';
            return;
        end if;
        select * into t from handover.tasks where name = a_name for update skip locked;
    end if;
    if t.run is distinct from a_run then
        answer := case when exists (select from handover.tasks where name = a_name and run = a_run) then 'busy' else 'other' end;
        return;
    end if;
    is_sure := coalesce(t.epoch >> 40 = generation, false);
    is_repeated := is_sure and t.owner = me and t.lease = a_lease;

    if op = 'pause' then
        update handover.tasks set paused = true
        where name = a_name and stage not in ('later', 'blocked', 'ready') and not (held and is_sure);
        answer := 'paused';
        return;
    end if;
    if t.delete_after is not null and not (op = 'claim' and t.stage = 'failed' and (more->>'revives')::boolean) then
        select t.stage, t.error, t.output into answer, the_text, the_output;
        if op = 'claim' then
            select t.seq, t.state into the_seq, the_state;
        end if;
        return;
    end if;
    if (case
        when op = 'claim' and t.owner = me then is_sure and t.lease > a_lease
        when op = 'claim' then t.held and t.owner is distinct from more->>'over'
        when a_lease is null then is_sure and t.held and op <> 'cancelled'
        else (t.owner, t.lease) is distinct from (me, a_lease) and (is_sure or t.epoch > a_epoch)
    end) then
        select 'held', t.owner into answer, the_text;
        return;
    end if;
    if op = 'claim' and (more->>'fresh')::boolean and not is_repeated then
        t.deaths := t.deaths + (t.owner is not null and not t.paused)::integer;
        if t.paused or t.deaths >= (more->>'max_deaths')::integer then
            update handover.tasks set paused = true, deaths = 0 where name = a_name;
            answer := 'paused';
            return;
        end if;
    end if;

    if a_lease is not null then
        the_epoch := case when is_repeated then t.epoch else (generation << 40) + nextval('handover.epochs') end;
        if a_seq < t.seq then
            a_state := null;
        end if;
        -- A mere question writes nothing, nor does an end that the next statement writes.
        if not (is_repeated and t.held and a_state is null and op not in ('claim', 'release')) then
            update handover.tasks
            set stage = 'started', keeper = me, owner = me, lease = a_lease, epoch = the_epoch, held = op <> 'release',
                paused = paused and op <> 'claim', error = null, delete_after = null,
                deaths = case when op = 'release' or (a_state is not null and a_seq > seq) then 0 else t.deaths end,
                seq = case when a_state is null then seq else a_seq end, state = coalesce(a_state, state)
            where name = a_name;
        end if;
    end if;
    if op in ('finished', 'failed', 'cancelled') then
        perform handover.end_1(a_name, op, a_data, more->>'error', (more->>'retention_s')::float8 * interval '1 second');
        select op, more->>'error', a_data into answer, the_text, the_output;
    elsif op <> 'claim' or ((more->>'offer_seq')::bigint >= t.seq and (t.owner is null or more->>'offer_writer' is null
        or (more->>'offer_writer' = t.owner and (more->>'offer_lease')::bigint >= t.lease)
        or (not is_sure and (more->>'offer_lease')::bigint > t.lease))) then
        answer := 'holds';
    else
        select 'holds_from', t.seq, t.state into answer, the_seq, the_state;
    end if;
end $$;

-- Here and in poll_1 each statement is planned once. A plan from the time of an empty table must use the indexes too.
create function handover.write_1(
    me text, ops text[], names text[], runs uuid[], leases bigint[], epochs bigint[], seqs bigint[],
    states bytea[], data bytea[], nodes bytea[], more text[]
) returns table (answer text, epoch bigint, text_ text, run uuid, seq bigint, state bytea, output bytea)
language plpgsql set lock_timeout = '2s' set plan_cache_mode = force_generic_plan set enable_seqscan = off set jit = off as $$
declare
    generation bigint := handover.generation();
begin
    -- An epoch that a crash of the server took back would be given twice.
    if current_setting('synchronous_commit') = 'off' then
        perform set_config('synchronous_commit', 'local', true);
    end if;
    return query
    select one.* from unnest(ops, names, runs, leases, epochs, seqs, states, data, nodes, more)
            with ordinality w (op, name, run, lease, epoch, seq, state, data, nodes, more, at),
        handover.write_one_1(me, generation, w.op, w.name, w.run, w.lease, w.epoch, w.seq, w.state, w.data, w.nodes, w.more::jsonb) one
    order by w.at;
end $$;

-- Makes `me` the keeper of waiting runs. The caller has locked handover.meta.
create function handover.take_1(me text, room integer, kinds text[], rooms integer[], out names text[], out has_more boolean)
language plpgsql as $$
declare
    next record;
    best text;
    best_kind text collate "C";
    best_max integer;
    is_done boolean;
    looked integer := 0;
    before integer;
begin
    names := '{}';
    for next in select id, limit_key from handover.freed order by id limit 1000 loop
        -- The first of each kind and limit: no node may have room for one kind, and a lower limit may still be full.
        best_kind := '';
        best_max := 0;
        is_done := true;
        loop
            select name, kind, limit_max into best, best_kind, best_max from handover.tasks
            where stage = 'blocked' and limit_key = next.limit_key and (kind, limit_max) > (best_kind, best_max)
            order by kind, limit_max, priority desc, number limit 1;
            exit when not found;
            update handover.tasks set stage = 'ready' where name =
                (select name from handover.tasks where name = best and stage = 'blocked' for no key update skip locked);
            -- A transaction that has locked the record may still roll back.
            is_done := is_done and found;
        end loop;
        delete from handover.freed where id = next.id and is_done;
    end loop;
    -- Each blocked task is looked at once, so one customer's backlog does not slow the others down for long.
    loop
        before := looked;
        for next in
            select c.*, k.at from unnest(kinds, rooms) with ordinality k (kind, free, at),
                lateral (
                    select name, priority, number, limit_key, limit_max from handover.tasks t
                    where t.stage = 'ready' and t.kind = k.kind order by priority desc, number
                    limit least(k.free, room) for no key update skip locked
                ) c
            order by c.priority desc, c.number limit room
        loop
            looked := looked + 1;
            if next.limit_key is not null and next.limit_max <=
                (select count(*) from handover.tasks where stage = 'started' and limit_key = next.limit_key) then
                update handover.tasks set stage = 'blocked'
                where name in (
                    select name from (
                        select name, limit_key, limit_max from handover.tasks
                        where stage = 'ready' and kind = kinds[next.at] order by priority desc, number limit 500
                        for no key update skip locked
                    ) head where limit_key = next.limit_key and limit_max <= next.limit_max
                );
                looked := looked + 50;
                -- The next task of its kind may come before the rest of this list.
                exit;
            end if;
            update handover.tasks set stage = 'started', keeper = me where name = next.name;
            names := names || next.name;
            room := room - 1;
            rooms[next.at] := rooms[next.at] - 1;
        end loop;
        has_more := looked >= 1000;
        exit when room = 0 or looked = before or has_more;
    end loop;
end $$;

-- Rows: ('generation', number), ('beat', session, number), ('run', …), and ('next', milliseconds).
create function handover.poll_1(me text, beats boolean, evict text[], again boolean, room integer, kinds text[], rooms integer[])
returns table (what text, text_ text, number_ bigint, run_ uuid, kind_ text, args_ bytea, json_ text, nodes_ bytea)
language plpgsql set lock_timeout = '2s' set plan_cache_mode = force_generic_plan set enable_seqscan = off set jit = off as $$
declare
    generation bigint := handover.generation();
    names text[] := '{}';
    some_names text[];
    taken record;
    promoted integer;
begin
    -- Nothing here has to outlast a crash, and the next claim flushes it anyway.
    perform set_config('synchronous_commit', 'off', true);
    what := 'generation';
    number_ := generation;
    return next;
    if beats then
        insert into handover.sessions as s values (me, 1) on conflict (session) do update set beat = s.beat + 1;
        what := 'beat';
        for text_, number_ in
            with recursive keepers (keeper) as (
                select min(keeper) from handover.tasks where stage = 'started'
                union all
                select (select min(keeper) from handover.tasks t where stage = 'started' and t.keeper > k.keeper)
                from keepers k where k.keeper is not null
            )
            select coalesce(session, keeper), coalesce(beat, 0)
            from (select * from keepers where keeper is not null) k full join handover.sessions on session = keeper
        loop
            return next;
        end loop;
        delete from handover.tasks where name = any (array(
            select name from handover.tasks where delete_after <= now() order by delete_after limit 2000 for update skip locked));
    end if;
    if evict <> '{}' then
        delete from handover.sessions
        where session in (select session from handover.sessions where session = any (evict) for update skip locked);
        update handover.tasks set keeper = null, held = false where name = any (array(
            select name from handover.tasks where stage = 'started' and keeper = any (evict) for no key update skip locked));
    end if;
    if again then
        update handover.tasks set keeper = null, held = false where name = any (array(
            select name from handover.tasks where stage = 'started' and keeper = me and not (held and epoch >> 40 = generation)
            for no key update skip locked));
    end if;
    if room = 0 then
        return;
    end if;

    for at in 1 .. cardinality(kinds) loop
        some_names := array(
            select name from handover.tasks where stage = 'started' and keeper is null and kind = kinds[at]
            limit least(room, rooms[at]) for no key update skip locked);
        if some_names <> '{}' then
            update handover.tasks set keeper = me where name = any (some_names);
            names := names || some_names;
            room := room - cardinality(some_names);
            rooms[at] := rooms[at] - cardinality(some_names);
        end if;
    end loop;
    update handover.tasks set stage = 'ready' where name = any (array(
        select name from handover.tasks where stage = 'later' and not_before <= now() order by not_before limit 2000
        for no key update skip locked));
    get diagnostics promoted = row_count;
    what := 'next';
    -- A task that is overdue and was not promoted is locked by a transaction, which may stay open for long.
    select case when promoted < 2000 and min(not_before) <= now() then 1000
        else greatest(0, ceil(extract(epoch from min(not_before) - clock_timestamp()) * 1000)) end into number_
    from handover.tasks where stage = 'later' having min(not_before) is not null;
    if room > 0 and (exists (select from handover.freed) or exists (
        select from unnest(kinds) k, lateral (
            select from handover.tasks where stage = 'ready' and kind = k order by priority desc, number limit 1) head))
    then
        update handover.meta set takes = takes + 1;
        taken := handover.take_1(me, room, kinds, rooms);
        names := names || taken.names;
        number_ := case when taken.has_more then 0 else number_ end;
    end if;
    if number_ is not null then
        return next;
    end if;
    return query
    select 'run', t.name collate "default", null::bigint, t.run, t.kind collate "default", t.args, t.args_json::text, t.nodes
    from unnest(names) with ordinality n (name, at),
        lateral (select * from handover.tasks t where t.name = n.name collate "C" limit 1) t
    order by n.at;
end $$;
