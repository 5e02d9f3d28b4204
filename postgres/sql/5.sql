-- Version 5 of the schema. Nodes that know version 4 keep working. Apply this file in one transaction.
-- Nothing here reads or locks handover.tasks.

do $$
declare
    patience text := current_setting('lock_timeout');
    -- A statement that waits behind an attempt for longer could be aborted as part of a deadlock.
    longest_ms integer := greatest(1, date_part('epoch', current_setting('deadlock_timeout')::interval) * 700);
begin
    perform set_config(name, '0', true) from pg_settings where name = 'transaction_timeout';
    perform pg_advisory_xact_lock(1751215716, 1);
    if (select version from handover.meta) <> 4 then
        raise exception 'handover: the schema is not at version 4' using errcode = 'duplicate_object';
    elsif not pg_has_role((select relowner from pg_class where oid = 'handover.tasks'::regclass), 'usage') then
        raise exception 'handover: the role % does not own the schema''s tables, and cannot migrate them: apply the output of `handover-schema --version 5` as their owner',
            current_user using errcode = 'object_not_in_prerequisite_state';
    end if;
    -- Every poll queues behind a request for this lock, so each attempt is short.
    for attempt in 1 .. 14 loop
        begin
            perform set_config('lock_timeout', least(attempt * 50, longest_ms)::text, true);
            lock table handover.meta in access exclusive mode;
            perform set_config('lock_timeout', patience, true);
            return;
        exception when lock_not_available or deadlock_detected then
            perform pg_sleep(1);
        end;
    end loop;
    raise exception 'handover: the migration to version 5 cannot lock handover.meta, which the server processes % use: end their transactions, and try again',
        (select array_agg(distinct pid) from pg_locks where granted and pid <> pg_backend_pid() and relation = 'handover.meta'::regclass
            and database = (select oid from pg_database where datname = current_database()))
        using errcode = 'lock_not_available';
end $$;

---------------------------------------------------------------------------------------------------
-- Functions

-- BEGIN GENERATED FUNCTIONS
create or replace function handover.delete_expired() returns void language plpgsql as $$
declare
    names text[] := array(
        select name from handover.tasks where delete_after <= now() order by delete_after limit 10000 for update skip locked);
    needed text[];
    delays interval[];
begin
    delete from handover.notices where made_at < now() - interval '10 minutes' and ctid = any (array(
        select ctid from handover.notices where made_at < now() - interval '10 minutes' limit 10000 for update skip locked));
    if names = '{}' then
        return;
    end if;
    with kept as (
        update handover.tasks set delete_after = now() + interval '7 days'
        where name = any (names) and stage = 'failed' and not dismissed and handover.keeps_failures(kind) returning name
    )
    select array(select unnest(names) except select name from kept) into names;
    select array_agg(child), array_agg(greatest(interval '1 minute', least(interval '1 day',
        (now() - to_timestamp(('x' || left(replace(parent.run::text, '-', ''), 12))::bit(48)::bigint / 1000)) / 4)))
    into needed, delays
    from unnest(names) child, handover.parent_of(child) family,
        lateral (select run, stage from handover.tasks where name = handover.parent_row(family) collate "C" limit 1) parent
    where handover.tag(parent.run) = family[3] and parent.stage not in ('finished', 'cancelled');
    for at in 1 .. coalesce(cardinality(needed), 0) loop
        update handover.tasks set delete_after = now() + delays[at] where name = needed[at];
    end loop;
    names := array(select unnest(names) except select unnest(needed));
    delete from handover.tasks where name = any (names);
    delete from handover.signals where name = any (names) and (is_consumed or name not in (select name from handover.signalled));
end $$;

create or replace function handover.dismiss_runs(
    names text[], runs uuid[], ends bigint[], seen bigint, out changed integer, out locked integer
) language plpgsql set lock_timeout = '2s' set plan_cache_mode = force_generic_plan set enable_seqscan = off set jit = off as $$
begin
    perform handover.begin_command(seen);
    select array_agg(f.name) filter (
            where t.run = f.run and t.stage = 'failed' and t.ended_ms is not distinct from f.ended_ms and not t.dismissed and t.undo is null),
        count(*) filter (where t.run is null and f.run = (select run from handover.tasks where name = f.name collate "C"))
    into names, locked
    from unnest(names, runs, ends) f (name, run, ended_ms) left join lateral (
        select run, stage, ended_ms, dismissed, undo from handover.tasks where name = f.name collate "C" for no key update skip locked
    ) t on true;
    update handover.tasks set dismissed = true,
        delete_after = case when handover.keeps_failures(kind) then greatest(delete_after, now() + interval '7 days') else delete_after end
    where name = any (names);
    get diagnostics changed = row_count;
end $$;

create or replace function handover.keeps_failures(a_kind text) returns boolean language plpgsql stable as $$
begin
    return not exists (select from handover.retentions
        where kind = a_kind collate "C" and retention <> interval '7 days' and retention < interval '3650 days');
end $$;

-- Rights to the added functions, for databases in which PUBLIC may not execute them. A role that can
-- run a node gets all. Whoever may execute one function or write to handover.tasks gets those that other
-- functions call. They confer nothing beyond the role's rights to the tables.
do $$
declare
    tasks constant regclass := 'handover.tasks';
    right_ record;
begin
    for right_ in
        with added (name, is_called) as (values
            ('handover.keeps_failures', true)
        ), held (grantee, runs_nodes) as (
            select grantee, proname ~ '^poll_[0-9]+$' from pg_proc, aclexplode(coalesce(proacl, acldefault('f', proowner)))
            where pronamespace = (select relnamespace from pg_class where oid = tasks)
            union all
            select grantee, false from pg_class, aclexplode(relacl) where oid = tasks and privilege_type in ('INSERT', 'UPDATE')
        )
        select distinct name, case when grantee = 0 then 'public' else grantee::regrole::text end as role
        from added, held where (is_called or runs_nodes) and not has_function_privilege('public', name::regproc::oid, 'execute')
    loop
        execute format('grant execute on function %s to %s', right_.name, right_.role);
    end loop;
end $$;
-- END GENERATED FUNCTIONS

---------------------------------------------------------------------------------------------------
-- The version

alter table handover.meta alter version set default 5, alter oldest set default 4;
insert into handover.meta default values on conflict (only_row) do update set version = 5, oldest = 4;
