-- Functions that stay for the previous release, or for the previous version of the schema.

-- Applies 'cancel', 'retry', 'pause' or 'resume' to the runs that a search has found, unless they
-- have got a keeper or another state since. Nodes of 0.5.0 call this.
create or replace function handover.apply_all(
    op text, retention interval, names text[], runs uuid[], states text[], seen bigint, out changed integer, out locked integer
) language plpgsql set lock_timeout = '2s' set plan_cache_mode = force_generic_plan set enable_seqscan = off set jit = off
set enable_sort = on set enable_bitmapscan = on as $$
begin
    perform handover.begin_command(seen);
    select array_agg(s.name) filter (
            where t.run = s.run and keeper is null and handover.state_of(stage, paused, quarantine, keeper) = s.state and case op
                when 'cancel' then case when undo is null then delete_after is null else cancelling is null end
                    or (stage = 'failed' and handover.has_open_descendants(s.name, s.run))
                when 'retry' then stage = 'failed' and not handover.has_cancelled_parent(s.name)
                when 'pause' then stage = 'started' and not paused and cancelling is null
                when 'resume' then stage = 'started' and paused
            end),
        count(*) filter (where t.run is null and s.run = (select run from handover.tasks where name = s.name))
    into names, locked
    from unnest(names, runs, states) s (name, run, state) left join lateral (
        select run, stage, paused, quarantine, keeper, delete_after, cancelling, undo
        from handover.tasks where name = s.name for update skip locked
    ) t on true;
    changed := coalesce(cardinality(names), 0);
    if changed = 0 then
        return;
    elsif op = 'cancel' then
        perform handover.cancel_runs(names, retention);
    elsif op = 'retry' then
        perform handover.retry_runs(names);
    elsif op = 'resume' then
        perform handover.resume_runs(names);
    else
        update handover.tasks set paused = true where name = any (names);
    end if;
end $$;

-- A transaction that is open during migration 5 may still run version 4's text of a function, which
-- calls one of these two. The next migration can drop them.
create or replace function handover.require_version_2(feature text) returns void language plpgsql as $$
begin
end $$;

create or replace function handover.older_session() returns text language sql as $$
    select null::text
$$;
